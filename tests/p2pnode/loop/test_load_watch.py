"""Weights that a script loads after its last step stay. Nothing else counts as loading."""

import copy
from collections.abc import Callable, Iterator
from contextlib import closing

import pytest
import torch
from safetensors.torch import load_file
from torch import nn
from torch.nn.utils import parameters_to_vector, vector_to_parameters

from p2pnode import OutcomeReason
from p2pnode.integrations.callback import LoopCallback
from p2pnode.loop.watches.load_watch import LoadWatch
from p2pnode.storage.directory import LOCAL_MODEL_FILE
from tests.support.sites import Site, train_until

Load = Callable[[nn.Module, nn.Module], object]  # Takes the model, and the source of the weights.


def copy_data(model: nn.Module, source: nn.Module) -> None:
    for parameter, value in zip(model.parameters(), source.parameters(), strict=True):
        parameter.data.copy_(value.data)


def take_step(model: nn.Module) -> None:
    for parameter in model.parameters():
        parameter.grad = torch.ones_like(parameter)
    torch.optim.SGD(model.parameters(), 0.1).step()


LOADS: dict[str, Load] = {
    "load_state_dict": lambda model, source: model.load_state_dict(source.state_dict()),
    "assign": lambda model, source: model.load_state_dict(source.state_dict(), assign=True),
    "data.copy_": copy_data,
    "vector_to_parameters": lambda model, source: vector_to_parameters(
        parameters_to_vector(source.parameters()), model.parameters()
    ),
}
CONVERSIONS: dict[str, Callable[[nn.Sequential], object]] = {
    "none": lambda model: None,
    "bfloat16": nn.Module.bfloat16,
    "float64": nn.Module.double,
    "one layer": lambda model: model[0].half(),
    "other memory": nn.Module.share_memory,
    "channels_last": lambda model: model.to(memory_format=torch.channels_last),
}


@pytest.fixture
def model() -> nn.Sequential:
    torch.manual_seed(0)
    return nn.Sequential(nn.Conv2d(3, 8, 3), nn.Linear(64, 64), nn.BatchNorm2d(8))


@pytest.fixture
def watch(model: nn.Sequential) -> Iterator[LoadWatch]:
    """Watches all layers but the last."""
    with closing(LoadWatch(model, dict(model[:2].named_parameters()))) as watch:
        yield watch


def has_loaded(watch: LoadWatch) -> bool:
    watch.check()
    return watch.has_loaded


@pytest.mark.parametrize("load", LOADS)
def test_the_smallest_load_counts_until_the_next_step(
    load: str, model: nn.Sequential, watch: LoadWatch
) -> None:
    source = copy.deepcopy(model)
    source[1].weight.data.nextafter_(torch.tensor(1.0))
    LOADS[load](model, source)
    assert has_loaded(watch)
    watch.accept()  # As at the end of a `shared` block.
    assert has_loaded(watch)
    watch.on_step()
    assert not has_loaded(watch)


@pytest.mark.parametrize("embedding", [nn.Embedding, nn.EmbeddingBag])
def test_an_embeddings_max_norm_is_no_load(embedding: Callable[..., nn.Module]) -> None:
    model = nn.Sequential(embedding(9, 4, max_norm=0.1), nn.Linear(4, 1))
    with closing(LoadWatch(model, dict(model.named_parameters()))) as watch:
        model.eval()(torch.tensor([[1]]))
        assert not has_loaded(watch)
        model.load_state_dict({name: value + 1 for name, value in model.state_dict().items()})
        assert has_loaded(watch)


@pytest.mark.parametrize("conversion", CONVERSIONS)
def test_a_cast_or_move_is_no_load(conversion: str, model: nn.Sequential, watch: LoadWatch) -> None:
    CONVERSIONS[conversion](model)
    assert not has_loaded(watch)
    model.load_state_dict(model.state_dict())
    assert has_loaded(watch)


def test_a_replaced_layer_is_watched_from_the_next_step(
    model: nn.Sequential, watch: LoadWatch
) -> None:
    model[1] = nn.Linear(64, 64)
    watch.on_step()
    assert not has_loaded(watch)
    nn.init.zeros_(model[1].bias)
    assert has_loaded(watch)


def test_only_an_optimizer_of_the_model_counts_as_training(
    model: nn.Sequential, watch: LoadWatch
) -> None:
    best = copy.deepcopy(model)
    take_step(model)
    assert not has_loaded(watch)
    copy_data(model, best)
    take_step(best)
    assert has_loaded(watch)


def test_buffers_local_layers_and_divergence_are_no_load(
    model: nn.Sequential, watch: LoadWatch
) -> None:
    model[0].weight.data.fill_(torch.nan)
    watch.on_step()
    model(torch.ones(1, 3, 3, 66))
    nn.init.zeros_(model[2].weight)
    assert not has_loaded(watch)


# With nodes


@pytest.mark.long
@pytest.mark.parametrize(
    "loads", [("load_state_dict", "assign"), ("data.copy_", "vector_to_parameters")], ids="-".join
)
def test_the_best_weights_stay_in_the_model_and_in_the_run(
    loads: tuple[str, str], partners: tuple[Site, Site]
) -> None:
    for member, load in zip(partners, loads, strict=True):
        with member.swarm.shared():
            best = copy.deepcopy(member.swarm.model)
        member.train(60)
        LOADS[load](member.swarm.model, copy.deepcopy(best))
        with member.swarm.shared():
            member.batch_loss()
        assert member.swarm.close().reason is OutcomeReason.LOADED
        torch.testing.assert_close(
            member.swarm.model.state_dict(), best.state_dict(), rtol=0, atol=0
        )
        saved = load_file(member.swarm.run.directory / LOCAL_MODEL_FILE)
        torch.testing.assert_close(saved, best.state_dict())


@pytest.mark.long
def test_swaps_updates_and_a_late_optimizer_step_are_no_load(partners: tuple[Site, Site]) -> None:
    ours, peer = partners
    local = ours.weights

    def has_received() -> bool:
        ours.swarm.step()
        return not torch.equal(ours.weights, local)

    train_until((peer,), has_received, "an update")
    ours.swarm.model.get_parameter("unused").grad = torch.tensor([0.01])
    ours.make_optimizer().step()
    with ours.swarm.shared():
        ours.swarm.model.load_state_dict(
            peer.swarm.model.state_dict()
        )  # The end of the block undoes this.
    assert ours.swarm.close().reason is not OutcomeReason.LOADED

    callback = LoopCallback()
    callback.swarm = peer.swarm
    local = peer.weights
    for _ in range(2):
        callback._hold_shared()
        assert not torch.equal(peer.weights, local)
        callback._release_shared()
    assert peer.swarm.close().reason is not OutcomeReason.LOADED
