"""Outline of a schema: tells two users in which tensor their models differ, within the size of a
goodbye.

Owns the outline (a line for each tensor: its name and shape) and the sentence about two of them. A
peer's outline is a stranger's text: it is compared, and quoted where it is shown. Must never load
torch.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from hashlib import sha256

# The line for parameters that aren't exchanged, with the beginning of their digest for a shape.
FROZEN = "frozen parameters"
ENTRIES = "entries"  # the line for a ledger's entries, with the name of their code for a shape
# In the name of a code: size and density, which the tensors describe better.
SIZE = re.compile(r"(?<=^sparse)-\d+(-1in\d+)?")
HASH = "~"  # marks the hash of a name that takes too much room
SHOWN_MAX = 60  # characters shown of a name that a peer has chosen


def outline_text(outline: Sequence[str], size_max: int) -> str:
    """Return the number of tensors, and as many of the last ones as `size_max` bytes hold: models
    mostly differ in their heads.

    Of layers that are alike but for their number only the last is listed. Names take half of the
    room, then their hashes do.
    """
    text = f"{len(outline)}"
    told = set[str]()
    for line in reversed(outline):
        if (kind := _kind(line)) in told:
            continue
        told.add(kind)
        name, shape = _parts(line)
        longer = f"{text}; {line}"
        if len(longer.encode()) > size_max // 2:
            longer = f"{text}; {_hashed(name)} {shape}"
        if len(longer.encode()) > size_max:
            break
        text = longer
    return text


def difference(ours: Sequence[str], theirs: str) -> str:
    """Return where a model with the outline text `theirs` differs from ours; empty if unknown."""
    count, *lines = "".join(letter if letter.isprintable() else "?" for letter in theirs).split(
        "; "
    )
    mine = dict(_parts(line) for line in ours)
    names = {_hashed(name): name for name in mine}
    if not mine or not count.isdecimal():
        return ""
    said = next((shape for name, shape in map(_parts, lines) if name == ENTRIES), "models")
    ours_are = mine.get(ENTRIES, "models")
    if lines and SIZE.sub("", said) != SIZE.sub("", ours_are):
        return (
            f"it exchanges {said[:SHOWN_MAX]}, we {ours_are}; set mode and byzantine_max alike on "
            "all nodes"
        )
    has_others = False
    for name, shape in (
        (names.get(name, name), shape) for name, shape in map(_parts, reversed(lines))
    ):
        if name == ENTRIES or mine.get(name) == shape:
            continue
        if name.startswith(HASH):
            has_others = True
            continue
        if name == FROZEN:
            return (
                "its frozen parameters are others than ours; start both from the same pretrained "
                "weights, in the same precision if they have 4 or 8 bits, and from the same "
                "torch.manual_seed where some of them are new"
            )
        if name not in mine:
            return f"it has a tensor {name[:SHOWN_MAX]!r} ({shape[:SHOWN_MAX]}), ours hasn't"
        told = f"'{name}' is {shape[:SHOWN_MAX]} there and {mine[name]} here"
        same_but_first = shape.partition("x")[2] == mine[name].partition("x")[2]
        return told + (
            "; do both have the same number of classes?"
            if same_but_first and _is_last(name, ours)
            else ""
        )
    if has_others:
        return "it has other layers than ours"
    if int(count) != len(ours):
        return f"it has {int(count)} tensors, ours {len(ours)}"
    if len(lines) == len(set(map(_kind, ours))):
        return (
            "all its tensors are like ours, but it began with other weights or learns by another "
            "recipe; restart the newcomer"
        )
    return "they differ in one of the first layers"


def _kind(line: str) -> str:
    """Return a text that is equal for layers that differ only in their number."""
    name, shape = _parts(line)
    return f"{re.sub('[0-9]+', '0', name)} {shape}"


def _hashed(name: str) -> str:
    return HASH + sha256(name.encode()).hexdigest()[:4]


def _parts(line: str) -> tuple[str, str]:
    name, _, shape = line.rpartition(" ")
    return name, shape


def _is_last(name: str, outline: Sequence[str]) -> bool:
    """Return True if it is a tensor of the last layer."""
    names = [_parts(line)[0] for line in outline if not line.startswith((FROZEN, ENTRIES))]
    return bool(names) and name.rpartition(".")[0] == names[-1].rpartition(".")[0]
