"""Each synchronous method follows its paper's equations, here on quadratic losses."""

from collections.abc import Iterator

import networkx as nx
import pytest
import torch
from torch import Tensor, nn
from torch.testing import assert_close

from p2pnode.simulations.baselines.methods import DEFAULT_GRAPH
from p2pnode.simulations.baselines.mixer import Mixer

NODES = 4
PARAMETERS = 16
MODEL_BYTES = 4 * PARAMETERS
RATE = 0.3
SAMPLES = [1, 2, 3, 4]
OPTIMA = torch.randn(NODES, PARAMETERS, generator=torch.Generator().manual_seed(0))
STAR = nx.star_graph(NODES - 1)
METROPOLIS = torch.tensor([[1, 1, 1, 1], [1, 3, 0, 0], [1, 0, 3, 0], [1, 0, 0, 3]]) / 4


def gradients(models: Tensor) -> Tensor:
    return models - OPTIMA


def rounds(method: str, graph: nx.Graph = STAR) -> Iterator[tuple[Tensor, int]]:
    """Start at zero, and yield the models and the bytes after each round of one step."""
    values = torch.zeros(NODES, PARAMETERS)
    models = [nn.ParameterList([row[:6].view(2, 3), row[6:]]) for row in values]
    mixer = Mixer(method, models, SAMPLES, graph=graph)
    for _ in range(6):
        values -= RATE * gradients(values)
        sent = mixer.mix()
        yield values.clone(), sent


@pytest.mark.parametrize(
    ("method", "settings"),
    [
        ("fedavg", {"lr": 1.0}),
        ("fedavg(momentum=0.6)", {"lr": 1.0, "momentum": 0.6}),
        ("diloco", {"lr": 0.7, "momentum": 0.9, "nesterov": True}),
    ],
)
def test_server_applies_sgd_to_the_weighted_change(method: str, settings: dict[str, float]) -> None:
    server = torch.zeros(PARAMETERS)
    optimizer = torch.optim.SGD([server], **settings)
    for models, sent in rounds(method):
        server.grad = torch.tensor(SAMPLES) / sum(SAMPLES) @ (RATE * gradients(server))
        optimizer.step()
        assert_close(models, server.expand_as(models))
        assert sent == 2 * NODES * MODEL_BYTES


def test_dpsgd_uses_metropolis_weights() -> None:
    x = torch.zeros_like(OPTIMA)
    for models, sent in rounds("dpsgd"):
        x = METROPOLIS @ (x - RATE * gradients(x))
        assert_close(models, x)
        assert sent == 6 * MODEL_BYTES


def test_epidemic_sends_to_new_peers_and_averages_uniformly() -> None:
    x = torch.zeros_like(OPTIMA)
    graphs = set()
    for models, sent in rounds("epidemic(peers=2)"):
        matrix = models @ (x - RATE * gradients(x)).pinverse()
        links = matrix > 0.01
        assert links.diagonal().all()
        assert links.sum(0).tolist() == [3] * NODES
        assert_close(matrix, links / links.sum(1, keepdim=True))
        assert sent == 2 * NODES * MODEL_BYTES
        graphs.add(str(links))
        x = models
    assert len(graphs) > 1


def test_sgp_debiases_an_unbalanced_directed_graph() -> None:
    graph = nx.DiGraph([(0, 1), (0, 2), (1, 2), (2, 3), (3, 0)])
    matrix = torch.tensor([[2, 0, 0, 3], [2, 3, 0, 0], [2, 3, 3, 0], [0, 0, 3, 3]]) / 6
    x = torch.zeros_like(OPTIMA)
    w = torch.ones(NODES, 1)
    for models, sent in rounds("sgp", graph):
        x = matrix @ (x - RATE * gradients(x / w))
        w = matrix @ w
        assert_close(models, x / w)
        assert sent == 5 * (MODEL_BYTES + 4)


def test_sgp_defaults_to_the_exponential_graph() -> None:
    x = torch.zeros_like(OPTIMA)
    results = rounds("sgp", nx.Graph(STAR, name=DEFAULT_GRAPH))
    for hop, (models, _) in zip([1, 2] * 3, results, strict=True):
        x = x - RATE * gradients(x)
        x = (x + x.roll(hop, 0)) / 2
        assert_close(models, x)


@pytest.mark.parametrize(("top", "message_bytes"), [(0, 2 + 4), (0.25, 4 * 4 + 2)])
def test_choco_gossips_compressed_copies(top: float, message_bytes: int) -> None:
    def compress(row: Tensor) -> Tensor:
        if top:
            return row * (row.abs() >= sorted(row.abs())[-4])
        return row.sign() * row.norm(1) / PARAMETERS

    x = torch.zeros_like(OPTIMA)
    copies = torch.zeros_like(OPTIMA)
    for models, sent in rounds(f"choco(gamma=0.3, top={top})"):
        x = x - RATE * gradients(x)
        copies += torch.stack([compress(row) for row in x - copies])
        for node in range(NODES):
            x[node] += 0.3 * METROPOLIS[node] @ (copies - copies[node])
        assert_close(models, x)
        assert sent == 6 * message_bytes


def test_statistics_get_no_momentum_and_local_parameters_stay() -> None:
    models = [nn.BatchNorm1d(1), nn.BatchNorm1d(1)]
    mixer = Mixer("diloco", models, [3, 1], names=["weight", "running_var"])
    models[0].running_var.zero_()
    models[0].bias.data.fill_(5)
    mixer.mix()
    assert [model.running_var.item() for model in models] == [0.25, 0.25]
    assert [model.bias.item() for model in models] == [5, 0]
