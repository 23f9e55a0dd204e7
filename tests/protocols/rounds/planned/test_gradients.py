"""A core sends its gradient only where it may, and false or malformed gradients do no harm."""

import math
import struct
from typing import Any

import pytest

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.api.gradients import BLOCK_SIZE, GradientStatus, StepKind
from p2pnode.protocols.rounds.planned.gradients import STEPS_KEPT, GradientPart
from p2pnode.protocols.rounds.planned.mode import ProgressMode, ProgressSettings
from p2pnode.protocols.rounds.planned.status import ProgressStatus
from p2pnode.protocols.wire.merkle import CHUNK_BYTES
from tests.protocols.rounds.planned.progress_records import CALL, PLAN, message
from tests.support.core import Bench, identity


def gradient(scale: float) -> bytes:
    return struct.pack("<f", scale) + bytes(BLOCK_SIZE)


OWN = gradient(1.0)
THEIRS = gradient(2.0)
LARGE = bytes(len(OWN) * (CHUNK_BYTES // len(OWN) + 1))  # It has two parts.


class Sharing(Bench):
    """A loop at step 0, which is linked to the member 1."""

    def __init__(self, *, gradient_bytes: int = len(OWN), **record: Any) -> None:
        settings = ProgressSettings(plan=PLAN, is_loop=True, gradient_bytes=gradient_bytes)
        super().__init__(modes=(settings,))
        self.befriend(1)
        self.say(1, message(1, **{"plan": PLAN} | record))

    def compute(self) -> None:
        self.do(ev.GradientComputed(0, OWN))

    def send(self, data: bytes, *, step: int = 0, offset: int = 0) -> None:
        self.say(1, GradientPart(step, 10, 0, offset, data))

    @property
    def results(self) -> list[fx.GradientsGathered]:
        return self.of(fx.GradientsGathered, self.all)

    @property
    def gathered(self) -> set[bytes]:
        [result] = self.results
        return {each.data for each in result.gradients}

    @property
    def counts(self) -> GradientStatus | None:
        return self.core.status(0.0).of(ProgressStatus).gradients


def test_a_step_waits_until_all_parts_have_arrived() -> None:
    bench = Sharing(gradient_bytes=len(LARGE))
    bench.compute()
    bench.send(LARGE[:CHUNK_BYTES])
    assert not bench.results
    bench.send(LARGE[CHUNK_BYTES:], offset=CHUNK_BYTES)
    assert bench.gathered == {OWN, LARGE}


def test_the_rest_of_a_malformed_gradient_is_not_counted_again() -> None:
    bench = Sharing(gradient_bytes=len(LARGE))
    bench.send(LARGE[:100])
    bench.send(LARGE[CHUNK_BYTES:], offset=CHUNK_BYTES)
    assert bench.counts.invalid == 1


@pytest.mark.parametrize(
    ("data", "offset"),
    [
        (gradient(math.nan), 0),
        (gradient(-math.inf), 0),
        (gradient(1e38), 0),
        (THEIRS + b"\0", 0),
        (THEIRS[:-1], 0),
        (THEIRS[1:], 1),
        (b"", 1 << 31),
    ],
)
def test_an_invalid_gradient_is_empty_and_counted(data: bytes, offset: int) -> None:
    bench = Sharing()
    bench.compute()
    bench.send(data, offset=offset)
    assert bench.gathered == {OWN}
    assert bench.counts.invalid == 1


def test_a_flood_of_gradients_fills_only_a_fixed_buffer() -> None:
    bench = Sharing()
    for step in range(1000):
        bench.send(THEIRS[: 100 + step % 200], step=step)
    [channel] = bench.core.mode(ProgressMode)._gradients._channels.values()
    assert len(channel.received) == STEPS_KEPT
    assert len(channel.buffer) < len(OWN)


def test_a_step_that_the_others_have_passed_is_missed() -> None:
    bench = Sharing(steps=2)
    bench.send(THEIRS, step=1)
    bench.send(THEIRS, step=2)
    bench.compute()
    assert bench.results == [fx.GradientsGathered(StepKind.MISSED)]


@pytest.mark.parametrize("record", [{"call": (CALL,)}, {"end_reason": 1}], ids=["call", "end"])
def test_a_record_that_overtakes_a_gradient_does_not_end_the_wait(record: dict[str, Any]) -> None:
    bench = Sharing(steps=1, **record)
    bench.compute()
    assert not bench.results
    bench.send(THEIRS)
    assert bench.gathered == {OWN, THEIRS}


def test_a_recipient_is_announced_before_its_first_gradient() -> None:
    bench = Sharing(name="bob")
    bench.compute()
    announced, sent = (
        each for each in bench.all if isinstance(each, fx.RecipientsAdded | fx.SendBulk)
    )
    assert announced == fx.RecipientsAdded(("bob",))
    assert sent.peer == identity(1).peer


@pytest.mark.parametrize(
    "record", [{"plan": 0}, {"activity": 3}, {"end_reason": 1}, {"has_stopped_sharing": True}]
)
def test_a_member_that_does_not_train_gets_no_gradient(record: dict[str, Any]) -> None:
    bench = Sharing(**record)
    bench.compute()
    assert bench.gathered == {OWN}
    assert not bench.of(fx.SendBulk, bench.all)


@pytest.mark.parametrize("record", [{"plan": 0}, {"activity": 3}, {"has_stopped_sharing": True}])
def test_the_gradient_of_a_member_that_does_not_train_is_ignored(record: dict[str, Any]) -> None:
    bench = Sharing(**record)
    bench.send(THEIRS)
    bench.compute()
    assert bench.gathered == {OWN}


def test_a_peer_cannot_turn_the_exchange_on() -> None:
    bench = Sharing(gradient_bytes=0)
    bench.send(THEIRS)
    bench.do(ev.LoopAdvanced(1))
    bench.do(ev.Finish())
    assert not bench.of(fx.SendBulk, bench.all)
    assert bench.counts is None


@pytest.mark.parametrize("offset", [0, 1])
def test_a_flood_of_empty_gradients_is_penalized(offset: int) -> None:
    bench = Sharing()
    for step in range(5000):
        bench.say(1, GradientPart(step % 2, 0, 0, offset, b""), after=1e-4)
    assert bench.status.faults


def test_quick_steps_are_no_flood() -> None:
    bench = Sharing()
    for step in range(5000):
        bench.do(ev.GradientComputed(step, OWN))
        bench.say(1, GradientPart(step, 10, 0, 0, THEIRS), after=1e-4)
    assert not bench.status.faults


def test_a_step_number_that_its_senders_record_contradicts_voids_no_step() -> None:
    bench = Sharing()
    bench.send(b"", step=1 << 60)
    bench.compute()
    bench.send(THEIRS)
    assert bench.gathered == {OWN, THEIRS}


def test_one_of_several_members_voids_no_step_with_a_false_record() -> None:
    bench = Sharing(steps=PLAN // 2)
    bench.befriend(2)
    bench.say(2, message(2, plan=PLAN))
    bench.send(b"", step=PLAN // 2)
    bench.compute()
    bench.say(2, GradientPart(0, 10, 0, 0, THEIRS))
    assert bench.gathered == {OWN, THEIRS}
