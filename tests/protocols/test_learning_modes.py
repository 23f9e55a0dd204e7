"""The contract of `p2pnode.protocols.learning_mode`, for the built-in modes and the example.

The nodes are whole cores with a single mode. `Swarm` simulates their jobs and storage, with
random bytes as models. It also checks what a driver relies on: deadlines are in the future, tables
stay within their limits, and only one job runs at a time.
"""

import os
import random
import subprocess
import sys
from dataclasses import fields
from typing import Any, get_args

import pytest

from p2pnode.config.config import Config, modes_using
from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.api.saved_state import decode_saved_state, encode_saved_state
from p2pnode.protocols.membership.peer_scores import PeerScores
from p2pnode.protocols.modes import LEARNING_MODES, MODES, base_mode, make_settings
from p2pnode.protocols.replication.messages import BatchesKind, SignedBatches
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.protocols.wire.messages import MESSAGES
from p2pnode.user_code.modes import mode_settings
from tests import golden
from tests.project.house_rules import ROOT
from tests.support.core import Bench, identity, make_core, roster_of
from tests.support.fake_ledgers import LedgerNode, ledger_swarm, signed, some_codes
from tests.support.fake_nodes import fake_swarm
from tests.support.swarm import Swarm

JOBS = (fx.TrainModel, fx.Merge, fx.TakeSteps, fx.Apply, fx.Fingerprint, fx.SaveSum, fx.Adopt)
# `sparse` is the ledger mode with larger entries. `tests/simulations/test_ledger_runs.py` covers
# it.
BUILT_IN = [name for name in MODES if name != "sparse"]
EXAMPLE = pytest.param(f"{ROOT}/examples/research/random_walk.py:RandomWalk", id="random_walk")
each_mode = pytest.mark.parametrize("mode", [*BUILT_IN, EXAMPLE])


def swarm_in(mode: str, invited: bool = False) -> Swarm:
    """Create four connected nodes that use only this mode. With `invited`, the swarm is closed."""
    modes = (mode_settings(mode, {}),)
    rosters = [roster_of(1, 2, 3) if invited else None for _ in range(4)]
    return Swarm.started(LedgerNode(modes=modes, roster=roster) for roster in rosters)


@each_mode
def test_nodes_learn_together_without_penalties(mode: str) -> None:
    swarm = swarm_in(mode)
    swarm.run(8)
    learns = bool(swarm.effects(JOBS))
    assert learns == (base_mode(mode) in LEARNING_MODES), (
        "some node learns, if the mode trains at all"
    )
    swarm.cut(0, 1)
    swarm.run(4)
    assert not swarm.faults


@each_mode
def test_declared_messages_and_events_exist(mode: str) -> None:
    (mode,) = make_core(0, modes=(mode_settings(mode, {}),))._modes
    assert mode.messages <= {*MESSAGES.values()}
    assert mode.self_limited <= mode.messages
    assert mode.events <= {*get_args(ev.Event)}


@each_mode
def test_no_message_of_any_peer_raises(mode: str) -> None:
    """The core turns a `RemoteError` into a penalty. Any other exception stops the node (S5)."""
    bench = Bench(modes=(mode_settings(mode, {}),))
    bench.tick()
    for message in golden.frames().values():
        bench.core._scores = PeerScores(LAPTOP)
        if identity(1).peer not in bench.active:
            bench.down(1)
            bench.befriend(1)
        bench.say(1, message, after=0.1)
        assert bench.core.deadline > bench.now, (
            f"{type(message).__name__} leaves a deadline that has passed"
        )


@each_mode
def test_banned_peer_receives_nothing_more(mode: str) -> None:
    swarm = swarm_in(mode, invited=True)
    swarm.run(5)
    out = identity(1).peer
    swarm.post(0, ev.BanPeer(out, b""))
    swarm.run(1)
    swarm.frozen.add(1)  # Otherwise it would receive the reason each time it dials.
    swarm.run(0.1)  # It may have just dialed.
    swarm.history.clear()
    swarm.run(8)
    sent = swarm.effects(fx.Send | fx.SendBlob, 0, 2, 3)
    assert sent, "the other nodes continue"
    assert not [effect for effect in sent if effect.peer == out]


@each_mode
def test_leaving_node_starts_no_new_work(mode: str) -> None:
    swarm = swarm_in(mode)
    swarm.run(5)
    core = swarm[2].core
    effects = core.handle(ev.Leave(), swarm.now)
    assert {type(effect) for effect in effects} <= {fx.Send, fx.Hangup, fx.Report, fx.AppendLedger}
    assert core.deadline == float("inf")


@each_mode
def test_mode_resumes_after_a_restart(mode: str) -> None:
    """The saved state is encoded to bytes and restored."""
    swarm = swarm_in(mode)
    swarm.run(5)
    saved = swarm[0].core.saved_state(swarm.now)
    merged = bool(swarm.effects(fx.Merge, 0))
    assert bool(saved.merged) == merged, "the authors of what was merged"
    assert encode_saved_state(
        decode_saved_state(encode_saved_state(saved), LAPTOP)
    ) == encode_saved_state(saved)
    again = make_core(
        0, modes=(mode_settings(mode, {}),), memory=saved, now=swarm.now, sequence=1000
    )
    begun = again.handle(ev.Tick(), swarm.now)
    assert again.deadline > swarm.now
    assert begun or base_mode(mode) not in LEARNING_MODES or again.handle(ev.Tick(), again.deadline)
    assert again.saved_state(swarm.now).merged == saved.merged, "none of it is merged again"


def trace_of_gossip(seed: int) -> str:
    """Hash every effect of a small swarm with a frozen node, a partition and a departure."""
    draw = random.Random(seed)
    swarm = fake_swarm(8, joins=False)
    for i in range(1, 8):
        swarm.join(i, 0, delay_s=draw.random())
    swarm.run(4)
    swarm.cut(0, 1)
    swarm.frozen.add(5)
    swarm.post(6, ev.Leave(), delay_s=1)
    swarm.run(12)
    return swarm.trace_hash


def trace_of_a_ledger() -> str:
    """Hash every effect of a small swarm with frame loss, a partition and an attacker."""
    swarm = ledger_swarm(5, loss=0.1, batch_entries=16, batch_wait_s=0.5)
    swarm.run(5)
    swarm.partition((0, 1), (2, 3, 4))
    for number, name in ((0, "a"), (2, "b")):
        batch = signed(9, 0, some_codes(16, name))
        swarm.inject(number + 1, number, SignedBatches((batch,), BatchesKind.PUSH))
    swarm.run(5)
    swarm.heal(dials=False)
    swarm.run(10)
    return swarm.trace_hash


def trace_of_a_mode(mode: str) -> str:
    """A hash over every effect of nodes in this mode, some links of which break."""
    swarm = swarm_in(mode)
    swarm.run(5)
    swarm.cut(0, 1)
    swarm.run(5)
    return swarm.trace_hash


def traces() -> dict[str, str]:
    of_modes = {mode: trace_of_a_mode(mode) for mode in (*BUILT_IN, *EXAMPLE.values)}
    return of_modes | {"gossip": trace_of_gossip(7), "ledger": trace_of_a_ledger()}


@pytest.mark.long
def test_effects_do_not_depend_on_the_hash_seed() -> None:
    call = "from tests.protocols.test_learning_modes import traces; print(traces())"
    environment = os.environ | {"PYTHONHASHSEED": "4242"}
    there = subprocess.check_output([sys.executable, "-c", call], cwd=ROOT, env=environment)
    here = traces()
    assert there.decode().strip() == str(here)
    assert here["gossip"] != trace_of_gossip(8), "the trace is not trivial"


def test_modes_have_unique_names_and_require_their_own_settings() -> None:
    assert all(make_settings(name, {}).mode == name for name in MODES)
    keys = {field.name for field in fields(Config)}
    for name in LEARNING_MODES:
        own = {field.name for field in fields(type(make_settings(name, {})))} & keys - {"cycle_s"}  # type: ignore[arg-type]
        assert all(name in modes_using(key) for key in own), (
            f"{name}: each of its settings must list it in `modes`"
        )
    for wrong in ((make_settings("models", {}),) * 2, ("models",)):
        with pytest.raises(ValueError, match="distinct, known modes"):
            make_core(0, modes=wrong)
    settings: Any = make_settings("models", {"local_steps": 7, "nodes": 3})
    assert settings.local_steps == 7, "a mode that is not requested is left out"


@pytest.mark.parametrize("reason", list(ev.PauseReason))
@pytest.mark.parametrize("mode", [EXAMPLE])
def test_a_users_mode_is_paused_without_its_help(mode: str, reason: ev.PauseReason) -> None:
    swarm = swarm_in(mode)
    swarm.run(3)

    def steps_within(seconds: float) -> int:
        before = swarm[0].core.status(swarm.now).steps
        swarm.run(seconds)
        return swarm[0].core.status(swarm.now).steps - before

    for number in range(4):
        swarm.post(number, ev.Pause(True, reason))
    swarm.run(2)
    if reason is not ev.PauseReason.IDLE:  # Without progress records, idle members wake each other.
        assert not steps_within(3)
    swarm.post(0, ev.Pause(False))
    assert steps_within(3)
    assert not swarm.faults
