"""An update of a model with ResNet-50's shapes needs few kernels, and rarely waits for the GPU."""

import pytest
import torch
from torch import nn

from p2pnode.protocols.api.jobs import Apply, Terms
from p2pnode.protocols.sparse.sync_interval import FRAGMENTS_MAX
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.protocols.wire.identity import author_of
from tests.support.core import log_of
from tests.support.device_sessions import table_task
from tests.support.emulated_cuda import Traffic
from tests.support.gpu import gpu_process, record_traffic
from tests.support.inline_learners import loop_learner

PLAN = 500  # Each step publishes a fragment.
ROUNDS = 3  # Earlier rounds don't measure drift.


def resnet_sizes() -> list[int]:
    layers = [(147, 64)]
    for width, depth in (64, 3), (128, 4), (256, 6), (512, 3):
        for block in range(depth):
            inputs = layers[-1][1]
            layers += [(inputs, width), (9 * width, width), (width, 4 * width)]
            if not block:
                layers.append((inputs, 4 * width))
    sizes = [size for inputs, outputs in layers for size in (inputs * outputs, outputs, outputs)]
    return [*sizes, 2_048_000, 1000]


def exchange_updates() -> tuple[Traffic, Traffic]:
    """Return the traffic of a loop's own update, and of a peer's."""
    torch.manual_seed(0)
    network = nn.ParameterList(map(torch.zeros, resnet_sizes())).cuda()
    learner = loop_learner(table_task(network), log_of(0), seed=0)
    model = learner.model
    peers = (author_of(log_of(1)),)
    for _ in range(ROUNDS):
        for parameter in network:
            parameter.data.add_(torch.rand_like(parameter), alpha=1e-3)
        fragments = []
        with record_traffic() as own:
            for _ in range(FRAGMENTS_MAX):
                learner.loop.steps += 1
                terms = Terms(
                    model.position,
                    model.code.slices,
                    authors=2,
                    peers=peers,
                    plan=PLAN,
                    longest_plan=PLAN,
                )
                with model.between_steps():
                    result = learner.rounds.step(terms)
                assert not model.code.header(result.codes).is_empty
                fragments.append(EntryRange(log_of(1), result.first, result.codes))
        with record_traffic() as received:
            for fragment in fragments:
                learner.answer(Apply((fragment,)))
    assert [*model.counts.values()] == 2 * [ROUNDS * model.code.slices]
    return own, received


@pytest.mark.quality
def test_an_update_needs_few_waits_and_kernels() -> None:
    with gpu_process(is_emulated=True) as gpu:
        own, received = gpu.run(exchange_updates)
    assert own.waits.total() <= 25, own.waits
    assert own.kernels.total() <= 1000, own.kernels
    assert received.waits.total() <= 10, received.waits
    assert received.kernels.total() <= 600, received.kernels
