"""Contact traces: nodes can reach each other only during their recorded contacts."""

import math
from bisect import bisect_right
from collections import defaultdict
from pathlib import Path
from typing import NamedTuple

import numpy as np

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.simulations.environment.rules import DROP, PASS, Packet, PacketFate, PacketRule


class Encounter(NamedTuple):
    """A contact: two nodes can reach each other from `start` for `duration` seconds."""

    start: float
    first: int
    second: int
    duration: float


def read_contacts(path: Path, nodes: int) -> list[Encounter]:
    """Return the contacts in a trace file, sorted by start time.

    Raises:
        ConfigError: The file is unreadable or has an invalid line.
    """
    try:
        lines = np.loadtxt(path, encoding="utf-8-sig", ndmin=2).tolist()
        contacts = sorted(
            Encounter(start, int(first), int(second), duration)
            for start, first, second, duration in lines
        )
    except (OSError, ValueError) as error:
        raise ConfigError(
            f"cannot read the contact trace {path}: {error}; expected lines of the form 'time a b "
            "duration', such as '60 0 3 20.5'.",
            code=ErrorCode.UNREADABLE_FILE,
            subject="contacts",
        ) from None
    valid_nodes = range(nodes)
    for start, first, second, duration in contacts:
        if not (
            0 <= start < math.inf
            and 0 < duration < math.inf
            and first in valid_nodes
            and second in valid_nodes
            and first != second
        ):
            raise ConfigError(
                f"invalid contact '{start:g} {first} {second} {duration:g}' in {path.name}: "
                f"expected a non-negative time, two different nodes from 0 to {nodes - 1}, and a "
                "positive duration.",
                code=ErrorCode.INVALID_VALUE,
                subject="contacts",
            )
    return contacts


def only_contacts(contacts: list[Encounter]) -> PacketRule:
    """Drop all packets except those between two nodes that are in contact."""
    # For each pair: the start of each contact, with the latest end so far.
    spans = defaultdict[frozenset[int], list[tuple[float, float]]](lambda: [(0.0, 0.0)])
    for start, first, second, duration in contacts:
        pair_spans = spans[frozenset((first, second))]
        pair_spans.append((start, max(start + duration, pair_spans[-1][1])))

    def rule(packet: Packet) -> PacketFate:
        pair_spans = spans[frozenset((packet.source, packet.target))]
        _, end = pair_spans[bisect_right(pair_spans, (packet.now, math.inf)) - 1]
        return PASS if packet.now < end else DROP

    return rule
