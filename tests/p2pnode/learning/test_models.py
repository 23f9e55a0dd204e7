"""A task's learner in `models` mode."""

import pytest
from torch.testing import assert_close

from p2pnode.protocols.api.jobs import Merge, MergeInput, Train
from tests.support.hosts import Join

pytestmark = pytest.mark.parametrize("join", ["task"], indirect=True)


def test_an_offered_model_teaches_a_peer(join: Join) -> None:
    ann = join(1, mode="models")
    bob = join(2, mode="models")
    offer = ann.ask(Train(150, 0))
    assert offer.steps == 150
    bob.ask(Train(2, 0))
    bob.fetch(ann, offer.digest)
    merged = bob.ask(Merge(1.0, (MergeInput(offer.digest, 75.0),)))
    assert merged.kept
    assert merged.used == (offer.digest,)
    assert bob.accuracy() > 0.8


def test_a_harmful_merge_is_rolled_back(join: Join) -> None:
    ann = join(1, mode="models")
    odd = join(2, mode="models", shift=1)
    ann.ask(Train(150, 0))
    offer = odd.ask(Train(150, 0))
    ann.fetch(odd, offer.digest)
    before = ann.local()
    assert not ann.ask(Merge(1.0, (MergeInput(offer.digest, 1e6),))).kept
    assert_close(ann.local(), before)
