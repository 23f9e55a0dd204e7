"""The effect of each kind of fault on the network, a node and its disk."""

from functools import partial
from itertools import pairwise
from pathlib import Path
from random import Random
from typing import Any

import pytest

from p2pnode.errors import ErrorCode
from p2pnode.protocols.core.status import CoreStatus
from p2pnode.simulations.environment.disk import SimulatedCheckpoint, SimulatedDisk
from p2pnode.simulations.environment.rules import DROP, PASS, Packet, PacketKind, PacketRule
from p2pnode.simulations.environment.world import World
from p2pnode.simulations.faults.contacts import only_contacts, read_contacts
from p2pnode.simulations.faults.schedule import nights
from p2pnode.simulations.scenarios.loading import load
from p2pnode.simulations.scenarios.scenario import Scenario
from p2pnode.simulations.simulation import run
from tests.fuzzer.chaos import build_with_chaos
from tests.fuzzer.checked import CheckedSimulation
from tests.fuzzer.partitions import bridged, one_way, partition_of_shape
from tests.support.errors import raises

SMALL = {
    "name": "small",
    "nodes": 6,
    "seconds": 20.0,
    "evaluate_s": 20.0,
    "grace_s": 8.0,
    "hidden": [8],
    "lr": 0.1,
    "local_steps": 2,
    "cycle_s": 2.0,
    "mode": "models",
    "start_s": 1.0,
    "test_samples": 200,
    "checkpoint_every_s": 3.0,
}


def small(**changes: Any) -> Scenario:
    return build_with_chaos({**SMALL, **changes})


def reached(rule: PacketRule, kind: PacketKind, nodes: int = 6) -> set[tuple[int, int]]:
    """Return the (source, target) pairs between which packets pass."""
    pairs = ((a, b) for a in range(nodes) for b in range(nodes) if a != b)
    return {(a, b) for a, b in pairs if rule(Packet(kind, a, b, 0.0)) != DROP}


# Other partition shapes use the same code path.
OTHER_SHAPES = ("lopsided", "one", "bridge", "one_way", "flapping")

# --- partitions -----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("shape", "size"), [("halves", 10), ("flapping", 10), ("lopsided", 2), ("one", 1)]
)
def test_partitions_have_their_shape(shape: str, size: int) -> None:
    order = list(range(20))
    Random(1).shuffle(order)
    heard = reached(partition_of_shape(shape, order), PacketKind.FRAME, 20)
    part = set(order[:size])
    assert heard == {
        (a, b) for a in range(20) for b in range(20) if a != b and (a in part) == (b in part)
    }


def test_one_way_partition_passes_one_direction_and_no_dials() -> None:
    rule = one_way({0, 1, 2})
    assert reached(rule, PacketKind.FRAME) == reached(rule, PacketKind.CLOSE)
    assert (0, 3) in reached(rule, PacketKind.FRAME)
    assert (3, 0) not in reached(rule, PacketKind.FRAME)
    assert not {(0, 3), (3, 0)} & reached(rule, PacketKind.DIAL)


def test_bridge_reaches_both_sides() -> None:
    heard = reached(bridged({0, 1, 2}, 5), PacketKind.FRAME)
    assert {(0, 5), (5, 0), (3, 5), (5, 3), (0, 1), (3, 4)} <= heard
    assert not {(0, 3), (3, 0), (1, 4)} & heard


@pytest.mark.parametrize(
    "shape", ["halves", *(pytest.param(s, marks=pytest.mark.long) for s in OTHER_SHAPES)]
)
def test_a_partition_ends(shape: str) -> None:
    cut = small(
        partition_shape=shape, partition_s=4.0, partition_for_s=8.0, flap_s=3.0, seconds=20.0
    )
    simulation = CheckedSimulation(cut)
    simulation.world.run(12.5)
    lost = simulation.network.lost
    assert lost > 0
    result = simulation.run()
    assert result.ok, result.failures
    assert result.lost == lost
    assert result.rejoined_s is not None


@pytest.mark.quality
def test_islands_learn_separately_and_then_meet() -> None:
    apart = {
        "islands": 2,
        "topology": "fully_connected",
        "disjoint_classes": True,
        "seconds": 32.0,
        "evaluate_s": 8.0,
        "local_steps": 10,
    }
    simulation = CheckedSimulation(small(**apart, islands_until_s=8.0))
    learners = simulation.learners
    nodes = simulation.nodes
    starts = [learners.blob(row) for row in range(6)]
    assert starts[0] == starts[1] == starts[2] != starts[3] == starts[4] == starts[5]
    assert {label % 2 for label in learners.classes(0)} == {0}
    assert {label % 2 for label in learners.classes(5)} == {1}
    simulation.world.run(7.9)
    for index, node in nodes.items():
        active = {peer.peer for peer in node.core.status(7.9).peers if peer.active}
        assert active == {
            nodes[other].peer for other in range(6) if other != index and other // 3 == index // 3
        }
    result = simulation.run()
    assert result.ok, result.failures
    assert result.series[1].accuracy_mean < 0.5 < result.series[-1].accuracy_mean
    assert result.components == 1


# --- contacts -------------------------------------------------------------------------------------


def test_only_packets_during_contacts_pass(tmp_path: Path) -> None:
    trace = tmp_path / "trace.txt"
    # Windows writes a byte order mark.
    trace.write_text("\ufeff20 1 2 10.5  # later\n\n2 0 1 10\n5 1 0 1\n", "utf-8")
    contacts = read_contacts(trace, 3)
    assert [
        (contact.start, contact.first, contact.second, contact.duration) for contact in contacts
    ] == [
        (2, 0, 1, 10),
        (5, 1, 0, 1),
        (20, 1, 2, 10.5),
    ]
    rule = only_contacts(contacts)
    passing = [(at, a, b) for at in (1, 2, 7, 11.9, 12, 25, 31) for a in range(3) for b in range(3)]
    heard = [
        contact
        for contact in passing
        if rule(Packet(PacketKind.FRAME, contact[1], contact[2], contact[0])) == PASS
    ]
    assert heard == [
        (2, 0, 1),
        (2, 1, 0),
        (7, 0, 1),
        (7, 1, 0),
        (11.9, 0, 1),
        (11.9, 1, 0),
        (25, 1, 2),
        (25, 2, 1),
    ]


@pytest.mark.parametrize(
    ("line", "code", "subject"),
    [
        ("1 0 2", ErrorCode.UNREADABLE_FILE, "contacts"),
        ("1 0 two 3", ErrorCode.UNREADABLE_FILE, "contacts"),
        ("1 0 2 3 4", ErrorCode.UNREADABLE_FILE, "contacts"),
        ("-1 0 2 3", ErrorCode.INVALID_VALUE, "contacts"),
        ("1 0 2 0", ErrorCode.INVALID_VALUE, "contacts"),
        ("nan 0 2 1", ErrorCode.INVALID_VALUE, "contacts"),
        ("1 0 3 1", ErrorCode.INVALID_VALUE, "contacts"),
        ("1 1 1 1", ErrorCode.INVALID_VALUE, "contacts"),
    ],
)
def test_rejects_invalid_contact_line(
    tmp_path: Path, line: str, code: ErrorCode, subject: str | None
) -> None:
    trace = tmp_path / "trace.txt"
    trace.write_text(line + "\n")
    with raises(code, subject) as caught:
        read_contacts(trace, 3)
    assert "\n" not in caught.value.headline
    with raises(ErrorCode.UNREADABLE_FILE, "contacts"):
        read_contacts(tmp_path / "none.txt", 3)


def test_contact_trace_is_relative_to_the_scenario(tmp_path: Path) -> None:
    (tmp_path / "trace.txt").write_text("1 0 1 5\n")
    (tmp_path / "mine.toml").write_text(
        'nodes = 3\nhidden = [4]\ncontacts = "trace.txt"\nseconds = 8.0\n'
    )
    scenario = load(str(tmp_path / "mine.toml"))
    assert scenario.contacts == str(tmp_path / "trace.txt")
    simulation = CheckedSimulation(scenario)
    simulation.world.run(3.0)
    active = {index: simulation.nodes[index].core.status(3.0).active_count for index in range(3)}
    assert active == {0: 1, 1: 1, 2: 0}
    assert (
        load(str(tmp_path / "mine.toml"), [f"contacts={tmp_path}/other.txt"]).contacts
        == f"{tmp_path}/other.txt"
    )


# --- links ----------------------------------------------------------------------------------------


WIRES: dict[str, dict[str, Any]] = {
    "unordered": {"duplicate": 0.3, "reorder": 0.2, "reorder_s": 2.0},
    "slow": {
        "spike_per_minute": 10.0,
        "clog_per_minute": 10.0,
        "clog_s": 3.0,
        "bandwidth_low": 0.01,
        "slow_share": 0.3,
        "slow_ms": 200.0,
    },
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["unordered", pytest.param("slow", marks=pytest.mark.long)])
def test_swarm_recovers_from_link_faults(kind: str) -> None:
    simulation = CheckedSimulation(small(**WIRES[kind], seconds=24.0, heal_s=12.0))
    result = simulation.run()
    assert result.ok, result.failures
    assert result.merges > 20
    assert simulation.spread is not None
    assert (kind == "unordered") == bool(result.faults)


# --- machines -------------------------------------------------------------------------------------


def test_nights_match_on_share() -> None:
    spans = nights(small(seconds=20_000.0, on_share=0.3, on_s=20.0), Random(3), 20_000.0)
    assert all(start < end <= 20_000 for start, end in spans)
    assert all(night[1] <= other[0] for night, other in pairwise(spans))
    assert 0.6 < sum(end - start for start, end in spans) / 20_000 < 0.8
    assert nights(small(), Random(3), 100.0) == []


@pytest.mark.long
def test_paused_node_handles_queued_events_on_resume() -> None:
    simulation = CheckedSimulation(small())
    simulation.world.run(6.0)
    node = simulation.nodes[3]
    before = simulation.nodes[3].core.status(6.0)
    node.suspend()
    simulation.world.run(9.0)
    assert node.core.status(9.0).steps == before.steps
    node.resume()
    result = simulation.run()
    assert result.ok, result.failures
    assert node.core.status(20.0).steps > before.steps


CRASHES = {
    "crash_per_minute": 6.0,
    "crash_s": 2.0,
    "torn_share": 0.5,
    "disk_full_per_minute": 3.0,
    "pause_per_minute": 3.0,
}
NIGHTS = {
    "on_share": 0.6,
    "on_s": 6.0,
    "battery_steps": 10,
    "charge_s": 5.0,
    "flash_crowd": 4,
    "flash_s": 5.0,
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("mode", "bad"),
    [
        ("scalars", CRASHES),
        pytest.param("models", NIGHTS, marks=pytest.mark.quality),
        pytest.param("models", CRASHES, marks=pytest.mark.quality),
        pytest.param("sparse", CRASHES, marks=pytest.mark.quality),
        pytest.param("sparse", NIGHTS, marks=pytest.mark.quality),
        pytest.param("scalars", NIGHTS, marks=pytest.mark.quality),
    ],
)
def test_swarm_recovers_from_machine_faults(mode: str, bad: dict[str, Any]) -> None:
    scalars = {
        "scalar_lr": 1e-3,
        "epsilon": 1e-3,
        "scale": 4.0,
        "batch_entries": 8,
        "batch_wait_s": 2.0,
        "quiet_s": 12.0,
    }
    step_s = 0.2 if mode == "sparse" else 0.05  # A round of `sparse` has at least ten steps.
    result = run(small(**bad, **scalars, mode=mode, step_s=step_s, seconds=36.0, heal_s=20.0))
    assert result.ok, result.failures
    assert sum(result.injected_faults.values()) > 8
    assert result.left == 0
    assert result.nodes == 6 + bad.get("flash_crowd", 0)


@pytest.mark.quality
def test_disaster_kills_most_linked_nodes_and_repair_reconnects() -> None:
    many = {
        "nodes": 14,
        "topology": "barabasi_albert",
        "degree": 2,
        "cycle_s": 10.0,
        "seconds": 45.0,
        "evaluate_s": 45.0,
    }
    for repair in (True, False):
        simulation = CheckedSimulation(
            small(**many, disaster_s=8.0, loss_fraction=0.5, repair=repair)
        )
        result = simulation.run()
        assert result.ok, result.failures
        assert result.left == result.nodes == 7
        graph = simulation.graph
        assert graph is not None
        gone = [len(graph[index]) for index, node in simulation.nodes.items() if not node.alive]
        assert min(gone) >= max(
            len(graph[index]) for index, node in simulation.nodes.items() if node.alive
        )
        assert (result.components == 1) == repair
        assert (result.rejoined_s is not None) == repair


@pytest.mark.parametrize(
    ("changes", "code", "subject"),
    [
        (
            {"partition_shape": "quarters"},
            ErrorCode.UNKNOWN_NAME,
            "partition_shape",
        ),
        ({"loss_fraction": 0.5}, ErrorCode.CONFLICTING_SETTINGS, "disaster_s"),
        ({"repair": True}, ErrorCode.CONFLICTING_SETTINGS, "repair"),
        ({"disjoint_classes": True}, ErrorCode.CONFLICTING_SETTINGS, "disjoint_classes"),
        ({"islands": 7}, ErrorCode.CONFLICTING_SETTINGS, "islands"),
        (
            {"islands": 2, "islands_until_s": 99.0},
            ErrorCode.CONFLICTING_SETTINGS,
            "islands_until_s",
        ),
    ],
)
def test_rejects_invalid_fault_keys(
    changes: dict[str, Any], code: ErrorCode, subject: str | None
) -> None:
    with raises(code, subject):
        small(**changes)


# --- disks ----------------------------------------------------------------------------------------


def test_crash_keeps_synced_writes_and_a_prefix_of_pending_ones() -> None:
    left: set[int] = set()
    for seed in range(50):
        world = World(seed)
        disk = SimulatedDisk()
        for number in range(1, 6):
            change = partial(setattr, disk, "ledger_checkpoint", bytes([number]))
            world.at(number * 0.1, partial(disk.write, world, 1.0, change))
        world.run(1.25)
        assert disk.ledger_checkpoint == bytes([2])
        disk.crash(Random(seed), torn=False)
        world.run(9.0)
        left.add(disk.ledger_checkpoint[0])
    assert left == {2, 3, 4, 5}


def test_write_to_full_disk_completes_when_space_returns() -> None:
    world = World(1)
    disk = SimulatedDisk()
    reported = list[float]()
    disk.full_until = 7.0
    disk.write(world, 0.5, lambda: reported.append(world.now))
    world.run(20.0)
    assert reported == [7.5]


def test_torn_checkpoint_falls_back_to_the_previous_one() -> None:
    disk = SimulatedDisk()
    for at in (1.0, 2.0, 3.0):
        disk.add_checkpoint(SimulatedCheckpoint(at=at, model=None))  # type: ignore[arg-type]
    assert [checkpoint.at for checkpoint in disk.checkpoints] == [2.0, 3.0]
    disk.crash(Random(1), torn=True)
    disk.crash(Random(1), torn=True)
    assert [checkpoint.at for checkpoint in disk.checkpoints] == [2.0]


def test_restarted_node_resumes_from_its_checkpoint() -> None:
    simulation = CheckedSimulation(small(crash_per_minute=0.0))
    simulation.world.run(10.5)
    swarm = simulation.swarm
    seen = simulation.nodes[4].core.status(10.5)
    saved = simulation.nodes[4].disk.checkpoints[-1]
    assert 0 < saved.steps <= seen.steps
    swarm.nodes[4].disk.crash(Random(1), torn=False)
    swarm.stop_node(4, 12.0, silent=True)
    simulation.world.run(12.0)
    back: CoreStatus = simulation.nodes[4].core.status(12.0)
    assert (back.steps, back.age, back.digest) == (saved.steps, saved.age, saved.model.tree.digest)
    assert back.sequence >= seen.sequence
    assert {contact.peer for contact in saved.known} >= {contact.peer for contact in back.known}
    assert back.passive_count > 0
    result = simulation.run()
    assert result.ok, result.failures
    assert simulation.nodes[4].core.status(20.0).steps > seen.steps
