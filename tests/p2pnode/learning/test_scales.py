"""Members share what they learn, whatever the scale of their weights."""

from __future__ import annotations

import pytest
import torch

from benchmarks.faults.harm.members import Daemon, Kind, Loop, Member
from benchmarks.faults.harm.swarm import worst_update
from benchmarks.faults.worst_updates import ATTACKER, train
from benchmarks.learning.scales import WORKLOADS, make_site, train_alone, train_together
from p2pnode.protocols.api.jobs import Verdict
from p2pnode.protocols.sparse.scales import SHIFT_MAX
from p2pnode.protocols.wire.entries import EntryRange
from tests.support.ledgers import log_of

SEED = 1


@pytest.mark.parametrize(
    ("name", "error_max"),
    [
        ("rents", 1.01),
        ("house-prices", 1.01),
        pytest.param("short-run", 1.0, marks=pytest.mark.long),
    ],
)
def test_the_shared_model_matches_training_alone(name: str, error_max: float) -> None:
    torch.manual_seed(SEED)
    workload = WORKLOADS[name]()
    assert train_together(workload, SEED) <= error_max * train_alone(workload, SEED, parts=1)


def member_of(kind: Kind, workload: str, index: int) -> Member:
    torch.manual_seed(SEED)
    site = make_site(WORKLOADS[workload](), SEED, first=index, parts=1)
    if kind is Kind.DAEMON:
        return Daemon(site, log_of(index), index)
    return Loop(site, log_of(index), index, evaluates=kind is Kind.EVALUATING_LOOP)


@pytest.mark.parametrize("kind", Kind)
def test_a_newcomer_adopts_a_checkpoint_in_dollars(kind: Kind) -> None:
    creator = member_of(Kind.LOOP, "rents", 0)
    train(creator, steps=200)
    model = creator.learner.model
    assert model.shared_parameters().abs().mean() > 100
    newcomer = member_of(kind, "rents", 1).learner
    assert newcomer.inspect(model.sums.values) == (Verdict.GOOD, "")
    newcomer.adopt(model.counts, model.sums.values)
    torch.testing.assert_close(newcomer.model.local_parameters(), model.shared_parameters())


@pytest.mark.parametrize("kind", Kind)
def test_a_huge_update_after_empty_updates_stays_out_of_the_model(kind: Kind) -> None:
    member = member_of(kind, "normalized", 0)
    model = member.learner.model
    train(member, steps=50)
    updates = [
        worst_update(model.code, shift=shift, seed=SEED, is_zero=shift < SHIFT_MAX)
        for shift in range(1, SHIFT_MAX + 1)
    ]
    train(member, 300, [EntryRange(ATTACKER, *update) for update in enumerate(updates)])
    assert model.unfiltered_parameters().abs().max() > 1e5
    assert model.shared_parameters().abs().max() < 2
