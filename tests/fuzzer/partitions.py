"""Network partitions of several shapes.

The shapes are those of Jepsen's nemesis (halves, one node, bridge) and of Alquraan et al. 2018
(partial, one-way).
"""

from collections.abc import Container

from p2pnode.simulations.environment.rules import (
    DROP,
    PASS,
    Packet,
    PacketFate,
    PacketKind,
    PacketRule,
    partition,
)

SHAPES = ("halves", "lopsided", "one", "one_way", "bridge", "flapping")
LOPSIDED_SHARE = 0.1


def one_way(unreachable: Container[int]) -> PacketRule:
    """Drop frames from the others to the nodes in `unreachable`, but not the reverse.

    No link can open: that takes both directions.
    """

    def rule(packet: Packet) -> PacketFate:
        crosses = (packet.source in unreachable) != (packet.target in unreachable)
        return (
            DROP
            if crosses and (packet.target in unreachable or packet.kind is PacketKind.DIAL)
            else PASS
        )

    return rule


def bridged(half: Container[int], bridge: int) -> PacketRule:
    """Partition the nodes, except that both sides and `bridge` reach each other."""
    partitioned = partition(half)
    return lambda packet: PASS if bridge in (packet.source, packet.target) else partitioned(packet)


def partition_side(shape: str, order: list[int]) -> frozenset[int]:
    """Return the nodes on one side of a partition. `order` lists all nodes in random order."""
    sizes = {"lopsided": max(1, round(len(order) * LOPSIDED_SHARE)), "one": 1}
    return frozenset(order[: sizes.get(shape, len(order) // 2)])


def partition_of_shape(shape: str, order: list[int]) -> PacketRule:
    """Return the rule for a partition. `order` lists all nodes in random order."""
    side = partition_side(shape, order)
    match shape:
        case "one_way":
            return one_way(side)
        case "bridge":
            return bridged(side, order[-1])
    return partition(side)
