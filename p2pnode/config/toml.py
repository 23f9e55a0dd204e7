"""Read the TOML of config files, scenarios and flags, within limits on size and depth."""

import re
import tomllib
from pathlib import Path
from typing import Any

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.formats import FIRST_VERSION, VERSION_KEY, Format

FILE_BYTES_MAX = 1 << 20  # Parsing this much takes about a second.
DEPTH_MAX = 16  # Of tables and arrays. A scenario's arms need five levels.
KEY_LENGTH_MAX = 200  # Looking for a similar name takes quadratic time.
# So does parsing a dotted key, in memory too. It must be refused before that.
_KEY_PART = r"""\.[ \t]*+(?:[\w-]++|"(?:[^"\\\n]|\\.)*+"|'[^'\n]*+')[ \t]*+"""
_DEEP_KEY = re.compile(f"(?:{_KEY_PART}){{{DEPTH_MAX + 1}}}")


def read_toml(path: Path, stored_format: Format) -> tuple[str, dict[str, Any]]:
    """Return a file's text, and its content without the version.

    Raises:
        ConfigError: The file is unreadable, invalid, over a limit, or for a newer p2pnode.
    """
    try:
        with path.open("rb") as file:
            data = file.read(FILE_BYTES_MAX + 1)
    except OSError as error:
        raise _unreadable(
            path,
            f"{stored_format.name} {path} can't be read ({error.strerror})",
            "name another file",
        ) from None
    if len(data) > FILE_BYTES_MAX:
        line = f"{path} is too large for a {stored_format.name}, which may have up to 1 MiB"
        raise _unreadable(path, line, "name another file")
    try:
        text = data.decode("utf-8-sig")  # Windows writes a byte order mark.
        document = parse_toml(text)
    except UnicodeDecodeError:
        line = f"{path} isn't UTF-8 text"
        raise _unreadable(path, line, "save it again with that encoding") from None
    except tomllib.TOMLDecodeError as error:
        raise _unreadable(path, f"{path} is not TOML: {error}", _find_remedy(error)) from None
    except ValueError as error:
        raise _unreadable(path, f"{path} can't be used: {error}", "name another file") from None
    version = document.pop(VERSION_KEY, FIRST_VERSION)
    if type(version) is not int or version < FIRST_VERSION:
        line = f"{path}: expected a whole number from {FIRST_VERSION} on as {VERSION_KEY}"
        raise _unreadable(path, line, f"write {VERSION_KEY} = {stored_format.version}")
    stored_format.check(version, path)
    return text, document


def _find_remedy(error: tomllib.TOMLDecodeError) -> str:
    line = error.doc.split("\n")[error.lineno - 1]
    if error.msg.startswith("Cannot"):  # "overwrite a value", "declare … twice"
        return "remove one of the two"
    if re.search(r"=\s*(true|false)\s*(#|$)", line, re.IGNORECASE):
        return "write true and false in lowercase"
    if re.search(r"=\s*-?[0-9]+,[0-9]", line):
        return "write a number with a decimal point, and a list in [brackets]"
    if error.msg.startswith("Expected '='"):
        return "write each setting as key = value"
    return "put strings in 'quotes', and multiline strings in '''three'''"


def parse_toml(text: str) -> dict[str, Any]:
    """Parse TOML.

    Raises:
        ValueError: The text is invalid (`TOMLDecodeError`), or over a limit.
    """
    too_deep = ValueError(f"it is nested more than {DEPTH_MAX} levels deep")
    if _DEEP_KEY.search(text):
        raise too_deep
    try:
        document = tomllib.loads(text)
    except RecursionError:
        raise too_deep from None
    level: list[Any] = [document]
    for _ in range(DEPTH_MAX):
        tables = [each for each in level if isinstance(each, dict)]
        if any(len(key) > KEY_LENGTH_MAX for table in tables for key in table):
            raise ValueError(f"it has a key of more than {KEY_LENGTH_MAX} characters")
        arrays = [each for each in level if isinstance(each, list)]
        level = [item for each in (*arrays, *map(dict.values, tables)) for item in each]
    if any(isinstance(each, dict | list) for each in level):
        raise too_deep
    return document


def _unreadable(path: Path, line: str, hint: str) -> ConfigError:
    return ConfigError(line, hint, code=ErrorCode.UNREADABLE_FILE, subject=str(path))
