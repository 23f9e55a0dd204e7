"""Write a task function's arguments into its name, as in `sensor.py:make_task(3, unit='mm')`.

The name reaches the training process, which binds the arguments as `functools.partial` does. Only
literals and paths are allowed, so nothing is evaluated or unpickled.
"""

import ast
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from p2pnode.errors import ConfigError, ErrorCode

_CALL = re.compile(r"(.+?:[\w.]+)(\(.*\))", re.DOTALL)
_PLAIN_VALUES = "None, finite numbers, strings, bytes, paths, or lists, tuples and dicts of these"


def split_arguments(spec: str) -> tuple[str, str]:
    """Return a task's name, and its arguments in parentheses or else an empty string."""
    match = _CALL.fullmatch(spec)
    return (match[1], match[2]) if match else (spec, "")


def format_arguments(args: Sequence[object], keywords: Mapping[str, object]) -> str:
    """Return the arguments in parentheses. Raises ConfigError unless all are plain values."""
    named = (f"{name}={_format(value)}" for name, value in keywords.items())
    text = f"({', '.join([*map(_format, args), *named])})"
    parse_arguments(text)
    return text


def parse_arguments(text: str) -> tuple[list[Any], dict[str, Any]]:
    """Return the positional and keyword arguments in `text`. Raises ConfigError."""
    try:
        match ast.parse(f"task{text}", mode="eval").body:
            case ast.Call(ast.Name(), args, keywords) if all(word.arg for word in keywords):
                named = {str(word.arg): _parse(word.value) for word in keywords}
                return [_parse(arg) for arg in args], named
    except SyntaxError, TypeError, ValueError:
        pass
    raise _not_plain(text[:60])


def _format(value: Any) -> str:
    if isinstance(value, Path):
        return f"Path({str(value)!r})"
    if type(value) is list:
        return f"[{', '.join(map(_format, value))}]"
    if type(value) is tuple:
        return f"({''.join(f'{_format(item)},' for item in value)})"
    if type(value) is dict:
        items = (f"{_format(key)}: {_format(item)}" for key, item in value.items())
        return f"{{{', '.join(items)}}}"
    if value is None or type(value) in (bool, int, float, str, bytes):
        return repr(value)
    raise _not_plain(f"a {type(value).__name__}")


def _parse(node: ast.expr) -> Any:
    match node:
        case ast.Call(ast.Name("Path"), [ast.Constant(str() as path)], []):
            return Path(path)
        case ast.List(items):
            return [_parse(item) for item in items]
        case ast.Tuple(items):
            return tuple(map(_parse, items))
        case ast.Dict(keys, values) if all(keys):
            return dict(zip(map(_parse, filter(None, keys)), map(_parse, values), strict=True))
    return ast.literal_eval(node)


def _not_plain(found: str) -> ConfigError:
    return ConfigError(
        f"a task's arguments are copied to the training process, so they must be {_PLAIN_VALUES}, "
        f"got {found}",
        "create models and data in the task function, and add samples to a SampleBuffer",
        code=ErrorCode.INVALID_TASK,
        subject="task",
    )
