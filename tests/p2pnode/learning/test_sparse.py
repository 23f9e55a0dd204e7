"""`sparse` mode behaves the same on both hosts, with whole updates and with fragments."""

import math
from pathlib import Path

import pytest
import torch
from torch.testing import assert_close

from p2pnode.ipc.messages import RestoreSum, WriteCheckpoint
from p2pnode.learning.files.sum_file import write_sum
from p2pnode.protocols.api.jobs import Adopt, Adopted, Fingerprint, Inspect, SaveSum, Verdict
from p2pnode.protocols.sparse import model as sparse_model
from p2pnode.protocols.sparse import sync_interval
from p2pnode.protocols.sparse.model import UNIT
from p2pnode.protocols.wire.entries import PrefixHash
from p2pnode.protocols.wire.merkle import Digest
from tests.support.hosts import SLICES, Join, Member

FORGED = Digest(b"f" * 32)


@pytest.fixture(autouse=True, params=[1, 5])
def fragments(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> int:
    if request.param > 1:
        monkeypatch.setattr(sparse_model, "SMALL_PARAMETERS_MAX", 0)
        monkeypatch.setattr(sync_interval, "FRAGMENT_PARAMETERS_MIN", 1)
    return int(request.param)


def save_sum(member: Member) -> Digest:
    return Digest(
        member.ask(SaveSum((PrefixHash(member.log, member.published, bytes(32)),))).digest
    )


def forge(member: Member, name: str, change: float) -> None:
    """Store the checkpoint `FORGED`, which moves one tensor of the initial weights."""
    learner = getattr(member.trainer, "session", member.trainer).learner
    changes = torch.zeros_like(learner.model.base)
    learner.model.split(changes)[name].fill_(change)
    vector = [PrefixHash(member.log, 1, bytes(32))]
    write_sum(member.blobs / FORGED.hex(), learner.store.layout, vector, (changes / UNIT).int())


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16], ids=str)
def test_members_learn_one_shared_model(join: Join, fragments: int, dtype: torch.dtype) -> None:
    ann = join(1, dtype=dtype)
    bob = join(2, dtype=dtype)
    ann.train(8, bob)
    assert len(ann.entries) == 8 * fragments
    assert bob.accuracy() > 0.6, "only its peer has trained"
    bob.round(ann)
    assert ann.ask(Fingerprint()) == bob.ask(Fingerprint())
    assert_close(ann.exported(), bob.exported(), rtol=0, atol=0)


@pytest.mark.parametrize(("plan", "steps"), [(300, 3), (100, 1)])
def test_a_short_planned_run_has_a_hundred_rounds(join: Join, plan: int, steps: int) -> None:
    ann = join(1)
    ends = [ann.round(plan=plan, longest_plan=300).steps for _ in range(3)]
    assert ends == [steps, 2 * steps, 3 * steps]


@pytest.mark.parametrize("longest_plan", [50, 500])
def test_a_plan_has_25_rounds_even_if_the_links_are_never_ready(
    join: Join, longest_plan: int
) -> None:
    ann = join(1)
    while ann.round(plan=50, longest_plan=longest_plan, compute_s=math.inf).steps < 50:
        pass
    assert ann.published >= 25 * SLICES


def test_unpublished_progress_survives_a_peers_update(join: Join) -> None:
    ann = join(1)
    bob = join(2)
    observer = join(3)
    ann.round(count=0)
    progress = ann.local()["2.weight"] - observer.local()["2.weight"]
    bob.round(ann, observer)
    remainder = ann.local()["2.weight"] - observer.local()["2.weight"]
    assert progress.any()
    assert_close(remainder, progress)


def test_a_diverged_model_returns_to_the_shared_model(join: Join) -> None:
    ann = join(1)
    observer = join(2)
    ann.train(2, observer)
    published = ann.published
    for value in ann.model.parameters():
        value.data.fill_(math.nan)
    assert math.isnan(ann.round(observer).loss)
    assert ann.published == published
    assert_close(ann.local(), observer.local())
    assert ann.round().codes


def test_local_layers_are_trained_and_not_shared(join: Join) -> None:
    ann = join(1, local="2.bias")
    bob = join(2, local="2.bias")
    initial = bob.local()
    ann.train(2, bob)
    assert not torch.equal(ann.local()["2.bias"], initial["2.bias"])
    assert torch.equal(bob.local()["2.bias"], initial["2.bias"])
    assert not torch.equal(bob.local()["2.weight"], initial["2.weight"])


def test_a_newcomer_adopts_a_checkpoint(join: Join) -> None:
    ann = join(1)
    bob = join(2)
    ann.train(8)
    digest = save_sum(ann)
    bob.fetch(ann, digest)
    assert bob.ask(Inspect(digest)).verdict is Verdict.GOOD
    assert bob.ask(Adopt(digest)) == Adopted()
    assert bob.ask(Fingerprint()) == ann.ask(Fingerprint())
    assert bob.accuracy() > 0.6


def test_an_absurd_checkpoint_is_bad(join: Join) -> None:
    ann = join(1)
    ann.train(1)  # A loop has no evidence before its first step.
    forge(ann, "padding", 64.0)
    assert ann.ask(Inspect(FORGED)).verdict is Verdict.BAD


def test_a_ruinous_checkpoint_fails_its_probation_and_is_rolled_back(join: Join) -> None:
    ann = join(1)
    ann.train(10)
    saved = save_sum(ann)
    forge(ann, "0.bias", -8.0)
    assert ann.ask(Inspect(FORGED)).verdict is Verdict.SUSPECT
    assert ann.ask(Adopt(FORGED, probation_rounds=2)) == Adopted(verdict=Verdict.SUSPECT)
    ann.published = 1  # As the checkpoint claims.
    assert [ann.round(count=0).verdict for _ in range(2)] == [Verdict.SUSPECT, Verdict.BAD]
    assert ann.accuracy() < 0.4
    ann.ask(RestoreSum(saved, (), discard_progress=True))
    assert ann.accuracy() > 0.6


def test_a_restart_restores_the_sum_and_the_local_layers(join: Join, tmp_path: Path) -> None:
    ann = join(1, local="2.bias")
    bob = join(2, local="2.bias")
    bob.round(ann)
    ann.train(8)
    ann.ask(WriteCheckpoint(tmp_path / "checkpoint", {}))
    again = join(1, local="2.bias", resume=tmp_path / "checkpoint")
    again.restore(ann, bob)
    assert again.ask(Fingerprint()) == ann.ask(Fingerprint())
    assert_close(again.local()["2.bias"], ann.local()["2.bias"])
    assert again.accuracy() > 0.6


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16], ids=str)
def test_updates_below_the_last_bit_add_up(join: Join, dtype: torch.dtype) -> None:
    ann = join(1)
    bob = join(2, dtype=dtype)
    observer = join(3)
    last_bit = torch.finfo(dtype).eps
    for _ in range(8):
        ann.model.padding.data[0] += last_bit / 4
        ann.round(bob, observer)
    assert bob.model.padding.dtype == dtype
    assert bob.model.padding[0] == observer.model.padding[0].to(dtype) > 1
