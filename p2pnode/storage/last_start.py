"""Remember a start's settings, to print its command again, and to warn if the next start lacks any.

Flags apply to one start only. Without `--shard-count` a node trains on all the data, and without
`--data-cap` it may use up a metered connection. An ONNX export builds its model from them too.
"""

import json
import logging
import re
import shlex
from collections.abc import Container, Mapping
from contextlib import suppress
from dataclasses import fields
from pathlib import Path

from p2pnode.config.config import SETTINGS, Config, command, config_key
from p2pnode.config.loading import CONFIG_FILE, load
from p2pnode.config.template import toml_value
from p2pnode.config.toml import parse_toml
from p2pnode.errors import ConfigError, with_hints
from p2pnode.paths import exists
from p2pnode.storage.directory import LAST_START_FILE, LOG_FILE, loop_directories
from p2pnode.storage.durable import write_atomically

log = logging.getLogger(__name__)

# Settings that the data directory itself keeps, once a node is in a swarm.
KEPT_BY_DIRECTORY = ("data_dir", "join", "swarm", "run")
HARMLESS = ("log_level", "serve")
# A restart command sets these with their own flags, and all other settings with `--set`.
NAMED_FLAGS = ("name", "task", "shard_index", "shard_count")
_URL_WITH_CREDENTIALS = re.compile(r"://[^\s\"]*@")


def _changed_settings(config: Config) -> dict[str, str]:
    """Return the TOML value of each setting that differs from its default."""
    changed = [spec.name for spec in fields(config) if getattr(config, spec.name) != spec.default]
    ignored = {*KEPT_BY_DIRECTORY, *HARMLESS}
    # An open swarm has no keyring, and a keyring never names the user's code.
    if not config.open and config.mode == config.base_mode:
        ignored.add("mode")
    if config.open:
        ignored.remove("swarm")
    return {name: toml_value(getattr(config, name)) for name in changed if name not in ignored}


def dropped_settings(config: Config) -> list[str]:
    """Return, as TOML lines, the last start's settings that `config` leaves at their defaults."""
    return read_last_start(config.data_dir, _changed_settings(config))


def warn_of_dropped_settings(config: Config) -> None:
    """Log the result of `dropped_settings`, if there is any."""
    if lines := dropped_settings(config):
        log.warning(
            with_hints(
                "this start lacks what the previous one used: %s",
                "repeat those settings",
                "write them into %s",
            ),
            ", ".join(lines),
            config.data_dir / CONFIG_FILE,
        )


def read_last_start(directory: Path, exclude: Container[str] = ()) -> list[str]:
    """Return the last start's settings as TOML lines, except for those in `exclude`."""
    last = _read_settings(directory)
    return [f"{config_key(name)} = {value}" for name, value in last.items() if name not in exclude]


def _read_settings(directory: Path) -> dict[str, str]:
    with suppress(OSError, ValueError, TypeError):
        return dict(json.loads((directory / LAST_START_FILE).read_bytes()))
    return {}


def suggest_start(directory: Path) -> list[str]:
    """Return the hints for a command that finds no node in `directory`."""
    if exists(directory / LOG_FILE):
        return ["start its script, because a training loop's node runs only beside that"]
    hints = [f"start one with {restart_command(directory)}"]
    if loops := loop_directories(directory):
        options = ", ".join(f"`--data-dir {shlex.quote(str(loop))}`" for loop in loops)
        hints.append(f"for the node of a training loop, pass {options}")
    return [*hints, "if you have just started it, try again in a few seconds"]


def restart_command(directory: Path) -> str:
    """Return the backquoted command that starts a daemon with the settings of its last start."""
    last = _read_settings(directory)
    from_file = _supplied_by_file(directory, last)
    flags: list[str] = []
    for name, value in last.items():
        if name not in SETTINGS or name in from_file:
            continue
        if _URL_WITH_CREDENTIALS.search(str(value)):
            continue  # Any local user can read the dashboard. The start warns of what it lacks.
        with suppress(ValueError):  # The record is damaged.
            flags += _flag(name, value)
    return command("run", directory, *flags)


def _supplied_by_file(directory: Path, last: Mapping[str, str]) -> set[str]:
    """Return the settings that the config file has as in `last`, or may have changed since."""
    with suppress(OSError, ConfigError):
        started_at = (directory / LAST_START_FILE).stat().st_mtime
        is_edited = (directory / CONFIG_FILE).stat().st_mtime > started_at
        in_file = _changed_settings(load({"data_dir": directory}, environ={}))
        return {name for name, value in in_file.items() if is_edited or value == last.get(name)}
    return set()


def _flag(name: str, toml: str) -> tuple[str, str]:
    match parse_toml(f"value = {toml}")["value"]:
        case str(value):
            text = value
        case list(items):
            text = ",".join(map(str, items))
        case _:
            text = str(toml)
    if name in NAMED_FLAGS:
        return f"--{name.replace('_', '-')}", text
    return "--set", f"{config_key(name)}={text}"


def save_start_settings(config: Config) -> None:
    with suppress(OSError):
        write_atomically(
            config.data_dir / LAST_START_FILE,
            json.dumps(_changed_settings(config), indent=1).encode(),
        )
