"""Assertions on the errors of merge rules."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from p2pnode.protocols.encoding.tensors import ModelFault
from p2pnode.protocols.merging.base import InvalidReceivedModel


@contextmanager
def refuses(
    index: int, *, tensor: str | None = None, code: ModelFault | None = None
) -> Iterator[None]:
    """Expect received model `index` to be refused, because of `tensor` and with `code` if given."""
    with pytest.raises(InvalidReceivedModel) as caught:
        yield
    assert caught.value.index == index, caught.value
    assert tensor in (None, caught.value.tensor), caught.value
    assert code in (None, caught.value.code), caught.value
