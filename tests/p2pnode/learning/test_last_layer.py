"""The last layer is the one that a model calls last, and its hook stays out of copies."""

import copy
import pickle

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.checkpoint import checkpoint

from p2pnode.learning.hooks.last_layer import SEARCH_STEPS_MAX, LastLayer
from p2pnode.learning.hooks.unsaved import unsaved
from p2pnode.learning.label_meter import LabelMeter

INPUTS = torch.randn(60, 4, generator=torch.Generator().manual_seed(0), requires_grad=True)
LABELS = torch.arange(60) % 3


class HeadFirst(nn.Module):
    def __init__(self):
        super().__init__()
        self.head = nn.Linear(8, 3)
        self.body = nn.Linear(4, 8)

    def forward(self, inputs):
        return self.head(self.body(inputs).relu())


class WithTeacher(HeadFirst):
    def __init__(self):
        super().__init__()
        self.teacher = nn.Linear(4, 3)

    def forward(self, inputs):
        return super().forward(inputs) + self.teacher(inputs).detach()


class Checkpointed(HeadFirst):
    is_reentrant = False

    def forward(self, inputs):
        return self.head(checkpoint(self.body, inputs, use_reentrant=self.is_reentrant))


class WithAttention(HeadFirst):
    def __init__(self):
        super().__init__()
        self.attention = nn.TransformerEncoderLayer(4, 1, 8)

    def forward(self, inputs):
        return super().forward(self.attention(inputs))


class Reentrant(Checkpointed):
    is_reentrant = True


def watch(model, without="nothing"):
    names = [name for name, _ in model.named_parameters() if not name.startswith(without)]
    return LastLayer(model, names)


def train(model, layer, steps=2):
    for _ in range(steps):
        cross_entropy(model(INPUTS), LABELS).backward()
        layer.resume()


def count_hooks(model):
    return sum(len(layer._forward_hooks) for layer in model.modules())


@pytest.mark.parametrize("kind", [HeadFirst, WithTeacher, WithAttention, Checkpointed, Reentrant])
def test_classes_are_summarized_whatever_the_order_of_declaration(kind):
    model = kind()
    layer = watch(model)
    meter = LabelMeter(layer)
    meter.take(0, 100)
    train(model, layer)
    assert layer.shared is model.head
    assert meter.take(10, 100).summary
    assert count_hooks(model) == 1
    layer.close()
    meter.take(20, 100)
    assert count_hooks(model) == 0


@pytest.mark.parametrize(("local", "is_summarized"), [("head", False), ("body", True)])
def test_only_a_shared_last_layer_is_summarized(local, is_summarized):
    model = HeadFirst()
    layer = watch(model, without=local)
    meter = LabelMeter(layer)
    meter.take(0, 100)
    train(model, layer)
    assert bool(meter.take(10, 100).summary) == is_summarized


def test_members_that_may_use_different_heads_are_not_compared():
    model = HeadFirst()
    model.others_head = nn.Linear(8, 3)
    layer = watch(model)
    meter = LabelMeter(layer)
    meter.take(0, 100)
    train(model, layer)
    assert not meter.take(10, 100).summary


def test_no_hook_stays_without_a_listener():
    model = HeadFirst()
    train(model, watch(model))
    assert count_hooks(model) == 0


@pytest.mark.slow
def test_the_search_in_a_compiled_model_ends():
    model = HeadFirst()
    layer = watch(model)
    layer.resume()
    train(torch.compile(model, backend="eager", fullgraph=True), layer, SEARCH_STEPS_MAX)
    assert count_hooks(model) == 0


def users_hook(layer, args, outputs):
    return outputs + 1


@pytest.mark.parametrize("copied", [copy.deepcopy, lambda model: pickle.loads(pickle.dumps(model))])
def test_a_copy_has_only_the_users_hooks(copied):
    model = nn.Linear(4, 3)
    earlier = model.register_forward_hook(users_hook)
    unsaved(model.register_forward_hook(lambda *_: None, with_kwargs=True))
    model.register_forward_hook(users_hook)
    twin = copied(model)
    assert list(twin._forward_hooks.values()) == [users_hook, users_hook]
    assert not twin._forward_hooks_with_kwargs
    assert torch.equal(twin(INPUTS), model(INPUTS))
    earlier.remove()
    assert count_hooks(model) == 2
