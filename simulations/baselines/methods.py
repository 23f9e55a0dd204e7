"""The standard methods of federated and decentralized learning, and their interface.

After each round of local steps, a method's `mix` takes a `SynchronousRound`. It returns the models
from which the nodes continue, and the bytes that all of them have sent. It may keep state.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import embedding_bag

DEFAULT_GRAPH = "default"  # The name of the graph in a scenario without a fixed topology.

Mixed = tuple[Tensor, int]
SparseRows = Sequence[Mapping[int, float]]  # A matrix, with each row's values by column.


@dataclass(frozen=True, slots=True, kw_only=True)
class SynchronousRound:
    """What a baseline's `mix` sees after a round of local steps.

    `mix` returns a pair: the new models, with the shape of `models` or of one row for all nodes,
    and the bytes that all nodes have sent in this round. It may keep or change the tensors.

    A round has only the nodes that take part: those that are not `gone`, or a random sample of them
    if the method has an attribute `clients` with a number.

    Attributes:
        number: Counts the rounds from 0.
        models: The shared, trainable parameters of all nodes, shape (nodes, parameters). Half
            precision is passed as float32.
        starts: The same before this round's steps. In round 0, all rows are equal.
        weights: Each node's fraction of all samples, shape (nodes,).
        graph: The scenario's `topology` as a networkx graph, whose nodes count from 0. Without a
            fixed topology, it is a random regular graph of the scenario's `degree`.
        rng: A generator that depends on the seed.

    Example:
        ```python
        class Median:
            def mix(self, round):
                return round.models.median(0).values, 2 * round.models.nbytes
        ```
    """

    number: int
    models: Tensor
    starts: Tensor
    weights: Tensor
    graph: Any
    rng: np.random.Generator


class FedAvg:
    """A server applies SGD to the nodes' mean change, weighted by their samples.

    Sources: McMahan et al. 2017 (arXiv 1602.05629); for the momentum, Hsu et al. 2019 (arXiv
    1909.06335).

    Attributes:
        clients: The number of random nodes that train in each round. With 0, all do.
    """

    def __init__(
        self, *, lr: float = 1.0, momentum: float = 0.0, nesterov: bool = False, clients: int = 0
    ) -> None:
        if not (lr > 0 and 0 <= momentum < 1):
            raise ValueError("expected a positive lr, and a momentum from 0 to below 1")
        if not isinstance(clients, int) or clients < 0:
            raise ValueError("expected a number of clients, or 0 for all")
        self.clients = clients
        self._lr = lr
        self._momentum = momentum
        self._nesterov = nesterov
        self._velocity = torch.zeros(())

    def mix(self, round: SynchronousRound) -> Mixed:
        change = round.weights @ (round.models - round.starts)
        self._velocity = self._momentum * self._velocity + change
        step = change + self._momentum * self._velocity if self._nesterov else self._velocity
        return round.starts[0] + self._lr * step, 2 * round.models.nbytes


class DiLoCo(FedAvg):
    """The outer optimizer of Douillard et al. 2023 (arXiv 2311.08105). The task's is the inner."""

    def __init__(self, *, lr: float = 0.7, momentum: float = 0.9) -> None:
        super().__init__(lr=lr, momentum=momentum, nesterov=True)


class DPSGD:
    """Each node steps, then averages with its neighbors (Lian et al. 2017, arXiv 1705.09056)."""

    def mix(self, round: SynchronousRound) -> Mixed:
        return _gossip(_metropolis_weights(round.graph), round.models)


class Epidemic:
    """Each node sends its model to random peers, and averages it with those that arrive.

    Source: EL-Local in de Vos et al. 2023 (arXiv 2310.01972).
    """

    def __init__(self, *, peers: int = 4) -> None:
        if not isinstance(peers, int) or peers < 1:
            raise ValueError("expected at least one peer")
        self._peers = peers

    def mix(self, round: SynchronousRound) -> Mixed:
        nodes = len(round.models)
        inboxes = [[node] for node in range(nodes)]
        for sender in range(nodes):
            for offset in round.rng.choice(nodes - 1, min(self._peers, nodes - 1), replace=False):
                inboxes[(sender + 1 + offset) % nodes].append(sender)
        return _gossip([dict.fromkeys(inbox, 1 / len(inbox)) for inbox in inboxes], round.models)


class SGP:
    """Stochastic gradient push (Assran et al. 2019, arXiv 1811.10792), which allows directed links.

    Without a fixed topology, it uses the paper's exponential graph, with one peer per round.
    """

    def __init__(self) -> None:
        self._masses: Tensor | None = None  # The push-sum weights, shape (nodes, 1).

    def mix(self, round: SynchronousRound) -> Mixed:
        nodes = len(round.models)
        hop = 2 ** (round.number % max(1, (nodes - 1).bit_length()))
        is_exponential = round.graph.name == DEFAULT_GRAPH
        rows: list[dict[int, float]] = [{} for _ in range(nodes)]
        for sender in range(nodes):
            peers = [(sender + hop) % nodes] if is_exponential else round.graph[sender]
            receivers = {sender, *peers}
            for receiver in receivers:
                rows[receiver][sender] = 1 / len(receivers)
        masses = round.models.new_ones(nodes, 1) if self._masses is None else self._masses
        # The steps began at the debiased models, but belong to the numerators.
        numerators, model_bytes = _gossip(rows, round.models + (masses - 1) * round.starts)
        self._masses, mass_bytes = _gossip(rows, masses)
        return numerators / self._masses, model_bytes + mass_bytes


class Choco:
    """CHOCO-SGD: neighbors average public copies of their models, which they update compressedly.

    The copies begin at the common initial weights. Sources: Koloskova et al. 2019 (arXiv
    1902.00340, Algorithm 2); for signs and their step size, 2020 (arXiv 1907.09356).

    Args:
        gamma: The consensus step size.
        top: The fraction of the largest values that is sent. With 0, all signs and one scale are.
    """

    def __init__(self, *, gamma: float = 0.45, top: float = 0.0) -> None:
        if not (0 < gamma <= 1 and 0 <= top <= 1):
            raise ValueError("expected a positive gamma up to 1, and a top from 0 to 1")
        self._gamma = gamma
        self._top = top
        self._copies: Tensor | None = None

    def mix(self, round: SynchronousRound) -> Mixed:
        copies = round.starts if self._copies is None else self._copies
        messages, bits = self._compress(round.models - copies)
        self._copies = copies + messages
        means, _ = _gossip(_metropolis_weights(round.graph), self._copies)
        sent = 2 * round.graph.number_of_edges() * math.ceil(bits / 8)
        return round.models + self._gamma * (means - self._copies), sent

    def _compress(self, changes: Tensor) -> tuple[Tensor, int]:
        """Return the compressed rows, and the bits of each."""
        parameters = changes.shape[1]
        value_bits = 8 * changes.element_size()
        if not self._top:
            return changes.abs().mean(1, keepdim=True).copysign(changes), parameters + value_bits
        count = math.ceil(self._top * parameters)
        indices = changes.abs().topk(count, sorted=False).indices
        messages = torch.zeros_like(changes).scatter_(1, indices, changes.gather(1, indices))
        return messages, count * (value_bits + (parameters - 1).bit_length())


def _metropolis_weights(graph: Any) -> SparseRows:
    """Return a symmetric, doubly stochastic matrix (Xiao, Boyd and Lall 2005)."""
    if graph.is_directed():
        raise ValueError("this method needs an undirected topology, unlike sgp")
    degrees = dict(graph.degree)
    rows = []
    for node in range(len(graph)):
        row = {peer: 1 / (1 + max(degrees[node], degrees[peer])) for peer in graph[node]}
        rows.append(row | {node: 1 - sum(row.values())})
    return rows


def _gossip(rows: SparseRows, values: Tensor) -> Mixed:
    """Return `rows @ values`, and its bytes: one message for each entry outside the diagonal."""
    senders = torch.tensor([sender for row in rows for sender in row], device=values.device)
    offsets = senders.new_tensor([0, *accumulate(map(len, rows[:-1]))])
    weights = values.new_tensor([weight for row in rows for weight in row.values()])
    product = embedding_bag(senders, values, offsets, mode="sum", per_sample_weights=weights)
    return product, (len(senders) - len(rows)) * values[0].nbytes
