"""Encode and decode the messages between a node and its trainer.

A frame is a big-endian length of four bytes, followed by a msgpack array:

* A request is the name of its class and a map of its fields.
* An answer is `["done", RESULT, SECONDS]` or `["failed", KIND, TEXT, CODE, SUBJECT, SECONDS]`.
  KIND is a key of `FAILURES`, or "crash" if the trainer is about to exit.
* Any number of `["beat", SECONDS]` may precede the answer.

A training loop also calls its node over the same socket (`calls.py`), at any time:

* A call is `["call", NUMBER, NAME, FIELDS]`.
* The node sends `["reply", NUMBER, ANSWER]`, where the answer has no SECONDS.
* It may also send `["event", NAME, FIELDS]`, which has no answer.

SECONDS is the time since the trainer's previous message (see `watchdog.py`). Decoding builds only
the classes in `messages.py` and `calls.py`; nothing is unpickled.

A field may have any type that msgspec supports, or be a `Path`, which is sent as an absolute path.
A union may contain at most one dataclass.
"""

import os
import traceback
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, get_args

import msgspec

from p2pnode.errors import ConfigError, ControlError, DiskError, ErrorCode, NotRunning, P2PNodeError
from p2pnode.ipc.errors import TrainerError
from p2pnode.protocols.api.jobs import Request

LENGTH_BYTES = 4
FRAME_BYTES_MAX = 1 << 29  # A sparse update of a 2 GiB model takes 256 MiB in canonical form.
PAYLOAD_BYTES_MAX = FRAME_BYTES_MAX - (1 << 24)  # Of tensors. The rest is for names and shapes.

# Failures that the trainer survives. A subclass comes before its base class.
FAILURES: Mapping[str, type[P2PNodeError]] = {
    "disk": DiskError,
    "config": ConfigError,
    "stopped": NotRunning,
    "control": ControlError,
    "trainer": TrainerError,
}


def encode_frame(items: list[Any]) -> bytes:
    """Return one message as bytes, with its length in front."""
    data = msgspec.msgpack.encode(items, enc_hook=_encode_other)
    return len(data).to_bytes(LENGTH_BYTES, "big") + data


def decode_frame(data: bytes) -> list[Any]:
    """Decode a frame whose length prefix has been removed."""
    return msgspec.msgpack.decode(data, type=list)


def encode_request(request: Request[Any]) -> bytes:
    """Return a request as a frame."""
    return encode_frame([type(request).__name__, request])


def decode_named[T](name: str, fields: Any, kinds: Iterable[type[T]]) -> T:
    """Build the message of that name among `kinds`, or raise ValueError."""
    for kind in kinds:
        if kind.__name__ == name:
            message: T = _convert(fields, kind)
            return message
    raise ValueError(f"unknown message {name!r}")


def describe_failure(error: BaseException) -> list[Any]:
    """Return the items of the answer that reports `error`, without SECONDS."""
    if not isinstance(error, P2PNodeError):
        text = "".join(traceback.format_exception(error))
        return ["failed", "crash", text, ErrorCode.TRAINER_FAILED.value, None]
    kinds = (kind for kind, error_type in FAILURES.items() if isinstance(error, error_type))
    return ["failed", next(kinds, "trainer"), str(error), error.code.value, error.subject]


def decode_result(request: Request[Any], data: Any) -> Any:
    """Convert RESULT to the type that `request` declares.

    Raises:
        ValueError: `data` does not have that type.
    """
    [result_type] = get_args(type(request).__orig_bases__[-1])  # type: ignore[attr-defined]
    return _convert(data, result_type)


def decode_answer[Result](
    request: Request[Result], items: list[Any], crash_type: type[Exception]
) -> Result:
    """Return the result in an answer, or raise the failure that it reports.

    Args:
        request: The request that was answered.
        items: The answer, without SECONDS.
        crash_type: The exception to raise if the trainer crashed or the answer is malformed.

    Raises:
        P2PNodeError: One of `FAILURES`, with the code and subject that it had in the trainer.
    """
    name = type(request).__name__
    match items:
        case ["done", data]:
            try:
                result: Result = decode_result(request, data)
            except ValueError as error:
                raise crash_type(f"it answered {name} with an invalid result: {error}") from None
            return result
        case ["failed", str() as kind, str() as text, str() as code, str() | None as subject]:
            if kind not in FAILURES or code not in list(ErrorCode):
                raise crash_type(text)
            if FAILURES[kind] is NotRunning:  # It has one code, and no subject.
                raise NotRunning(text)
            raise FAILURES[kind](text, code=ErrorCode(code), subject=subject)
    raise crash_type(f"it answered {name} with {str(items)[:40]}")


def _convert(data: Any, kind: Any) -> Any:
    # Without `builtin_types`, a string in place of bytes would be read as base64.
    return msgspec.convert(data, kind, builtin_types=(bytes,), dec_hook=_decode_path)


def _encode_other(value: object) -> object:
    """Convert a path, or a subclass of a built-in type such as `numpy.float64`."""
    if isinstance(value, Path):
        return os.path.abspath(value)
    for builtin in (float, int, str):
        if isinstance(value, builtin):
            return builtin(value)
    raise TypeError(f"a message cannot contain a {type(value).__name__}")


def _decode_path(kind: type, data: Any) -> Path:
    assert kind is Path, f"a message cannot contain a {kind.__name__}"
    return Path(data)
