"""Keeping a script's batches leaves its model and its loader as they were."""

import copy
import pickle
from contextlib import nullcontext

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

from p2pnode.learning.hooks.last_layer import LastLayer
from p2pnode.loop.host.kept_batches import FAILED_STEPS_MAX, KeptBatches
from p2pnode.loop.host.refit_source import LoopRefitSource
from p2pnode.protocols.api.refit import RefitObstacle

BATCH = 16
LABELS = torch.arange(BATCH) % 3


class WholeState(nn.Sequential):
    """It pickles all of its attributes, as a `LightningModule` does."""

    def __getstate__(self):
        return dict(vars(self))


def watched(kind=nn.Sequential):
    model = kind(nn.Linear(4, 8), nn.Sequential(nn.Linear(8, 3)))
    kept = KeptBatches(model, model[1][0], dict(model.named_parameters()))
    kept.after_step()
    return model, kept


def train(forward, kept, steps):
    for _ in range(steps):
        cross_entropy(forward(torch.randn(BATCH, 4)), LABELS).backward()
        kept.after_step()


def test_no_pickle_copy_or_replica_of_the_model_has_the_batches():
    model, kept = watched(WholeState)
    plain = set(vars(nn.Sequential()))
    train(model, kept, 3)
    assert len(kept.observe(1000, records=0)) == 3
    assert b"KeptBatches" not in pickle.dumps(model)
    assert set(vars(copy.deepcopy(model))) == plain
    assert set(vars(model._replicate_for_data_parallel())) == plain | {"_is_replica"}
    kept.pause()
    assert set(vars(model)) == plain


def test_an_augmented_record_does_not_count_again_in_each_epoch():
    model, kept = watched()
    train(model, kept, 10)
    assert len(kept.observe(1000, records=2 * BATCH + 1)) == 2


def test_features_that_other_weights_have_computed_are_no_inputs():
    model, kept = watched()
    train(lambda inputs: model[1](model[0](inputs).detach()), kept, FAILED_STEPS_MAX)
    assert kept.obstacle is RefitObstacle.NO_INPUTS


def test_a_step_inside_vmap_raises_nothing():
    model, kept = watched()

    def loss(parameters, inputs, label):
        logits = torch.func.functional_call(model, parameters, (inputs[None],))
        return cross_entropy(logits, label[None])

    for _ in range(200):
        gradients = torch.vmap(torch.func.grad(loss), (None, 0, 0))
        gradients(dict(model.named_parameters()), torch.randn(BATCH, 4), LABELS)
        kept.after_step()
    assert kept.obstacle is RefitObstacle.NO_INPUTS


@pytest.mark.realtime
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_refit_does_not_restart_a_loader_with_persistent_workers():
    model = nn.Linear(4, 3)
    names = frozenset(dict(model.named_parameters()))
    source = LoopRefitSource(model, names, LastLayer(model, names), lambda weights: nullcontext())
    data = TensorDataset(torch.randn(BATCH, 4), LABELS)
    loader = DataLoader(
        data, 4, num_workers=1, persistent_workers=True, multiprocessing_context="fork"
    )
    source.enable()
    source.use(loader, lambda batch: cross_entropy(model(batch[0]), batch[1]))
    source.after_step()
    batches = iter(loader)
    next(batches)
    assert len(source.observe({}, BATCH)) == 4
    assert len(list(batches)) == 3
