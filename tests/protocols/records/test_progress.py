"""Progress records, and whom a member waits for."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from p2pnode.protocols.api import events as ev
from p2pnode.protocols.api.events import Activity
from p2pnode.protocols.core.core import Core
from p2pnode.protocols.records.progress import (
    DETAIL_BYTES_MAX,
    MODEL_BYTES_MAX,
    Agreement,
    MemberProgress,
    ProgressMode,
    ProgressRecord,
    ProgressSettings,
    ProgressStatus,
    find_agreement,
    find_problem,
)
from p2pnode.protocols.records.store import VERSION_MAX
from p2pnode.protocols.wire.fields import PENALTY_MALFORMED
from p2pnode.protocols.wire.identity import peer_text
from p2pnode.protocols.wire.messages import RecordKind, Records
from p2pnode.protocols.wire.signatures import sign_record
from tests.support.core import SCOPE, Bench, Swarm, address, identity, make_core

OWN = MemberProgress(id="me", name="", activity=Activity.FINISHED, model=b"a", round=3)
REACHED = Agreement(unfinished=(), differing=())
UNFINISHED = Agreement(unfinished=("other",), differing=())
DIFFERING = Agreement(unfinished=(), differing=("other",))


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({}, REACHED),
        ({"activity": Activity.WAITING}, REACHED),
        ({"activity": Activity.SATISFIED}, REACHED),
        ({"activity": Activity.TRAINING}, UNFINISHED),
        ({"round": 2}, UNFINISHED),
        ({"round": 4}, UNFINISHED),
        ({"model": b"b"}, DIFFERING),
        ({"activity": Activity.EVALUATING, "model": b"", "round": 0}, REACHED),
        ({"activity": Activity.TRAINING, "has_left": True}, REACHED),
    ],
)
def test_agreement_needs_the_same_round_and_model(
    fields: dict[str, Any], expected: Agreement
) -> None:
    agreement = find_agreement(OWN, [replace(OWN, id="other", **fields)], ["other"])
    assert agreement == expected
    assert agreement.is_reached is (expected is REACHED)


def test_only_expected_members_count_even_without_a_record() -> None:
    stranger = MemberProgress(id="stranger", name="")
    assert find_agreement(OWN, [stranger], ["me"]) == REACHED
    assert find_agreement(OWN, [stranger], ["me", "other", "other"]) == UNFINISHED


def test_two_unknown_models_are_not_the_same() -> None:
    own = replace(OWN, model=b"")
    assert find_agreement(own, [replace(own, id="other")], ["other"]) == DIFFERING


def progress_of(author: int, core: Core) -> MemberProgress | None:
    status = core.status(0.0).of(ProgressStatus)
    assert status is not None
    return {member.id: member for member in status.members}.get(peer_text(identity(author).peer))


def pair() -> Swarm:
    swarm = Swarm(
        {number: make_core(number, modes=(ProgressSettings("Ann"),)) for number in (0, 1)}
    )
    swarm.at(0.0, 1, ev.Join((address(0),)))
    swarm.run(5)
    return swarm


def message(author: int, **fields: Any) -> Records:
    record = replace(ProgressRecord(identity(author).peer, 1, "", 0, b"", 0, b""), **fields)
    signed = sign_record(identity(author), RecordKind.PROGRESS, SCOPE, record)
    return Records(RecordKind.PROGRESS, (signed,), b"")


@pytest.fixture
def bench() -> Bench:
    bench = Bench(modes=(ProgressSettings(),))
    bench.befriend(1)
    return bench


@pytest.mark.parametrize("activity", Activity)
def test_the_largest_valid_report_reaches_peers_at_once(activity: Activity) -> None:
    swarm = pair()
    assert progress_of(1, swarm.cores[0]) is None
    event = ev.ProgressChanged(
        activity, bytes(MODEL_BYTES_MAX), VERSION_MAX, bytes(DETAIL_BYTES_MAX)
    )
    assert not find_problem(event)
    swarm.at(swarm.now, 1, event)
    swarm.run(0.5)
    assert progress_of(1, swarm.cores[0]) == MemberProgress(
        id=peer_text(identity(1).peer),
        name="Ann",
        activity=activity,
        model=event.model,
        round=event.round,
        detail=event.detail,
    )


@pytest.mark.parametrize(
    "fields",
    [
        {"activity": len(Activity)},
        {"round": -1},
        {"round": VERSION_MAX + 1},
        {"round": 1.0},
        {"model": bytes(MODEL_BYTES_MAX + 1)},
        {"model": "text"},
        {"detail": bytes(DETAIL_BYTES_MAX + 1)},
    ],
)
def test_values_that_peers_penalize_are_found_locally(bench: Bench, fields: dict[str, Any]) -> None:
    bench.say(1, message(1, **fields))
    assert bench.score(1) == PENALTY_MALFORMED
    assert find_problem(replace(ev.ProgressChanged(Activity.TRAINING), **fields))


def test_a_repeated_report_sends_nothing(bench: Bench) -> None:
    event = ev.ProgressChanged(Activity.SATISFIED, b"a")
    assert bench.said(1, bench.do(event))
    assert not bench.said(1, bench.do(event, after=0.5))


def test_a_member_that_has_left_is_training_again_after_a_restart() -> None:
    swarm = pair()
    training = MemberProgress(id=peer_text(identity(1).peer), name="Ann")
    swarm.at(swarm.now, 1, ev.ProgressChanged(Activity.FINISHED, b"a"))
    swarm.at(swarm.now, 1, ev.Leave())
    swarm.run(2)
    left = replace(training, activity=Activity.FINISHED, model=b"a", has_left=True)
    assert progress_of(1, swarm.cores[0]) == left

    swarm.cores[1] = make_core(1, modes=(ProgressSettings("Ann"),), now=swarm.now)
    swarm.at(swarm.now, 1, ev.Join((address(0),)))
    swarm.run(2)
    assert progress_of(1, swarm.cores[0]) == training


def test_an_outdated_peer_does_not_make_a_restarted_node_reuse_a_number(bench: Bench) -> None:
    """Number 8 would never replace the last record of the earlier run, which other peers have."""
    bench.say(1, message(0, number=7))
    bench.say(1, message(0, number=8, has_left=True))
    mode = bench.core.mode(ProgressMode)
    assert mode is not None
    [record] = mode.records_of(identity(0).peer)
    assert record.number > 8
    assert not record.has_left
