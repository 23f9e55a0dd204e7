"""Assertions on error codes, so that tests don't depend on the wording of messages."""

import re
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from p2pnode.errors import ErrorCode, P2PNodeError
from p2pnode.protocols.errors import RemoteError, Violation


@contextmanager
def raises(
    code: ErrorCode, subject: str | None = None
) -> Iterator[pytest.ExceptionInfo[P2PNodeError]]:
    """Expect an error with this code and, if one is given, this subject."""
    with pytest.raises(P2PNodeError) as caught:
        yield caught
    assert caught.value.code is code, caught.value
    if subject is not None:
        assert caught.value.subject == subject, caught.value


@contextmanager
def raises_violation(code: Violation) -> Iterator[pytest.ExceptionInfo[RemoteError]]:
    """Expect a `RemoteError` with this code."""
    with pytest.raises(RemoteError) as caught:
        yield caught
    assert caught.value.code is code, caught.value


def printed_code(stderr: str) -> ErrorCode:
    """Return the code of the error that a command printed last."""
    match = re.search(r" \[([a-z0-9-]+)\](\n  hint: .*)*\n?\Z", stderr)
    assert match, f"expected an error code at the end of {stderr!r}"
    return ErrorCode(match[1])
