"""Describe where two models differ, in a text that fits into a close reason.

A schema's *outline* has one line per tensor, with its name and shape. A peer's outline is
untrusted: it is only compared, and quoted when shown. This module must not import torch.
"""

import re
from collections.abc import Mapping, Sequence
from hashlib import sha256
from typing import NamedTuple

from p2pnode.protocols.wire.quoting import quote

# The line for parameters that aren't exchanged. Its shape is a prefix of their digest.
FROZEN = "frozen parameters"
METADATA = "metadata "  # Precedes the name of a value. Its shape is a prefix of its digest.
ENTRIES = "entries"  # The line for ledger entries. Its shape is the name of their code.
STATISTICS = "running statistics"  # Its shape is the number of channels that are shared.
# The size in a code's name. The tensors describe it better.
SIZE = re.compile(r"(?<=^sparse)-\d+")
HASH = "~"  # Marks a hashed name.
SHOWN_MAX = 60  # Characters that are shown of a peer's text.


class Mismatch(NamedTuple):
    """How a peer differs from this node, and the things that a user can do about it."""

    text: str
    hints: tuple[str, ...] = ()


def outline_text(outline: Sequence[str], size_max: int) -> str:
    """Return the number of tensors, followed by as many of the last lines as fit in `size_max`.

    Models usually differ in their heads. Of layers that differ only in their number, only the last
    is listed. Once half of the space is used, names are replaced by their hashes.
    """
    text = f"{len(outline)}"
    listed = set[str]()
    for line in reversed(outline):
        if (kind := _kind(line)) in listed:
            continue
        listed.add(kind)
        name, shape = _split_line(line)
        longer = f"{text}; {line}"
        if len(longer.encode()) > size_max // 2:
            longer = f"{text}; {_hashed(name)} {shape}"
        if len(longer.encode()) > size_max:
            break
        text = longer
    return text


def difference(local: Sequence[str], remote_text: str) -> Mismatch | None:
    """Describe how a peer's model differs from the local one, or return None if that is unknown.

    Args:
        local: The local schema's outline.
        remote_text: The peer's `outline_text`. It is untrusted.
    """
    printable = "".join(letter if letter.isprintable() else "?" for letter in remote_text)
    count, *lines = printable.split("; ")
    local_shapes = dict(map(_split_line, local))
    if not local_shapes or not count.isdecimal():
        return None
    remote = [_split_line(line) for line in lines]

    remote_code = next((shape for name, shape in remote if name == ENTRIES), "models")
    local_code = local_shapes.get(ENTRIES, "models")
    if lines and SIZE.sub("", remote_code) != SIZE.sub("", local_code):
        return Mismatch(
            f"it exchanges {quote(remote_code[:SHOWN_MAX])}, but this node uses {local_code}",
            ("set the same mode on all nodes",),
        )

    names_by_hash = {_hashed(name): name for name in local_shapes}
    remote = [(names_by_hash.get(name, name), shape) for name, shape in remote]
    if name := _different_metadata(local_shapes, dict(remote)):
        return Mismatch(
            f"its metadata {name[:SHOWN_MAX]!r} differs from ours, or one of us has none",
            ("pass the same values on all nodes, such as those of p2pnode.swarm_metadata()",),
        )
    has_unknown_layers = False
    for name, shape in reversed(remote):
        if name in (ENTRIES, STATISTICS) or local_shapes.get(name) == shape:
            continue
        if not name.startswith(HASH):
            return _tensor_difference(local, name, local_shapes.get(name), shape)
        has_unknown_layers = True
    if has_unknown_layers:
        return Mismatch("its layers differ from ours")
    if lines and dict(remote).get(STATISTICS) != local_shapes.get(STATISTICS):
        return Mismatch(
            "it shares other running statistics than we do", ("pass the same share on all nodes",)
        )
    if int(count) != len(local):
        return Mismatch(f"it has {int(count)} tensors, ours has {len(local)}")
    if len(lines) == len(set(map(_kind, local))):
        return Mismatch(
            "its tensors match ours, but its initial weights or its ScalarsConfig differ",
            ("restart the newcomer with an invitation", "restart all members with a new run name"),
        )
    return Mismatch("one of its first layers differs from ours")


def _different_metadata(local: Mapping[str, str], remote: Mapping[str, str]) -> str:
    """Return the name of a value that differs, or ""."""
    # Metadata is listed before the tensors, so all of it has fit if a tensor has.
    is_complete = any(
        name in local and not name.startswith((METADATA, ENTRIES, STATISTICS)) for name in remote
    )
    for name in (*remote, *local) if is_complete else remote:
        if name.startswith(METADATA) and local.get(name) != remote.get(name):
            return name.removeprefix(METADATA)
    return ""


def _tensor_difference(
    local: Sequence[str], name: str, local_shape: str | None, remote_shape: str
) -> Mismatch:
    if name == FROZEN:
        hints = (
            "start both from the same pretrained weights",
            "if those have 4 or 8 bits, load them in the same precision",
            "if some frozen parameters are new, call torch.manual_seed with the same seed",
        )
        return Mismatch("its frozen parameters differ from ours", hints)
    shown_shape = quote(remote_shape[:SHOWN_MAX])
    if local_shape is None:
        return Mismatch(f"it has a tensor {name[:SHOWN_MAX]!r} ({shown_shape}) that ours lacks")
    text = f"'{name}' is {shown_shape} there and {local_shape} here"
    only_first_dim_differs = remote_shape.partition("x")[2] == local_shape.partition("x")[2]
    if only_first_dim_differs and _is_last(name, local):
        return Mismatch(text, ("check that both have the same number of classes",))
    return Mismatch(text)


def _kind(line: str) -> str:
    """Return a text that is equal for layers that differ only in their number."""
    name, shape = _split_line(line)
    return f"{re.sub('[0-9]+', '0', name)} {shape}"


def _hashed(name: str) -> str:
    return HASH + sha256(name.encode()).hexdigest()[:4]


def _split_line(line: str) -> tuple[str, str]:
    name, _, shape = line.rpartition(" ")
    return name, shape


def _is_last(name: str, outline: Sequence[str]) -> bool:
    """Return True if the tensor belongs to the last layer."""
    others = (FROZEN, METADATA, ENTRIES, STATISTICS)
    names = [_split_line(line)[0] for line in outline if not line.startswith(others)]
    return bool(names) and name.rpartition(".")[0] == names[-1].rpartition(".")[0]
