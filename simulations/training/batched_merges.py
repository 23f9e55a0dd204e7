"""Merge the models of many nodes in one batch.

For Mean without validation, the batched mean equals `Learners.merge` up to rounding. With any
other rule, or with validation, each node merges separately. Received models are never modified.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

import torch

from p2pnode.protocols.encoding.tensors import FLOATS, Role, State, TensorSpec
from p2pnode.protocols.merging.base import LOCAL_ROLES
from p2pnode.protocols.merging.comparison import SAMPLE_SIZE, PairwiseSimilarity, compare, sample
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.simulations.training.fleet import Fleet, chunked, finite_rows, select_rows
from p2pnode.simulations.training.learners import Learners, MergeOutcome

MERGED_BYTES = 4 << 20  # Total size of the models merged at once, to fit in the CPU's cache.


@dataclass(frozen=True, slots=True)
class MergePlan:
    """A merge of the model in `row` with the models of `authors`, which have `weights`.

    `row` indexes the nodes' local models, and `authors` index the stacked offered models.
    """

    row: int
    local_weight: float
    authors: list[int]
    weights: list[float]


# Row, weight of its local model, and the received models with their weights.
MergeRequest = tuple[int, float, list[tuple[Digest, float, State]]]


def merge_received(learners: Learners, requests: Sequence[MergeRequest]) -> dict[int, MergeOutcome]:
    """Run the merges as a batch. Rows that received an invalid model are skipped."""
    models = [state for _, _, received in requests for _, _, state in received]
    if not models:
        return {}
    offered = {
        name: torch.stack([model[name] for model in models]).to(learners.device)
        for name in models[0]
    }
    finite = finite_rows(offered).tolist()
    plans: list[MergePlan] = []
    first = 0
    for row, local_weight, received in requests:
        authors = list(range(first, first + len(received)))
        first += len(received)
        if received and all(finite[author] for author in authors):
            plans.append(
                MergePlan(row, local_weight, authors, [weight for _, weight, _ in received])
            )
    before = {
        plan.row: learners.mergers[plan.row].before_merge(learners.hosts[plan.row])
        for plan in plans
    }
    merge_together(learners, offered, plans)
    for row, model in before.items():
        learners.mergers[row].after_merge(model)
    used = {row: tuple(digest for digest, _, _ in received) for row, _, received in requests}
    return {row: MergeOutcome(kept=True, used=used[row], faults=(), loss=0.0) for row in before}


def merge_together(learners: Learners, offered: State, merges: Sequence[MergePlan]) -> list[bool]:
    """Merge stacked `offered` models into the fleet, and return whether each merge was kept."""
    if not learners.merges_are_means:
        return [_merge_separately(learners, offered, plan) for plan in merges]
    size = sum(spec.size for spec in learners.schema.tensors)
    for chunk in chunked(
        merges,
        MERGED_BYTES // (size * (1 + max((len(plan.authors) for plan in merges), default=0))),
    ):
        _merge_means(learners, offered, chunk)
    return [True] * len(merges)


def _merge_separately(learners: Learners, offered: State, plan: MergePlan) -> bool:
    shared = {spec.name: offered[spec.name] for spec in learners.schema.tensors}
    inputs = [
        (Digest(b""), weight, select_rows(shared, author))
        for author, weight in zip(plan.authors, plan.weights, strict=True)
    ]
    return learners.merge(plan.row, plan.local_weight, inputs).kept


def _merge_means(learners: Learners, offered: State, merges: Sequence[MergePlan]) -> None:
    """Replace each row with its weighted mean, after distance weighting."""
    fleet = learners.fleet
    assert isinstance(fleet, Fleet), "where `merges_are_means`"
    max_authors = max(len(plan.authors) for plan in merges)
    state = fleet.state
    device = learners.device
    rows = torch.tensor([plan.row for plan in merges], device=device)
    # Rows with fewer authors than others repeat their first author, with weight 0
    authors = torch.tensor(
        [plan.authors + plan.authors[:1] * (max_authors - len(plan.authors)) for plan in merges],
        device=device,
    )
    # (merges, *shape).
    local = select_rows({spec.name: state[spec.name] for spec in averaged_tensors(learners)}, rows)
    gathered = select_rows({name: offered[name] for name in local}, authors.flatten())
    # (merges, max_authors, *shape).
    received = {
        name: value.view(*authors.shape, *value.shape[1:]) for name, value in gathered.items()
    }
    squares = torch.zeros(authors.shape, dtype=torch.float64)
    matrices = 0
    for spec in averaged_tensors(learners):
        if spec.role is Role.WEIGHT and len(spec.shape) > 1:
            # The layout that `comparison.sample` expects.
            sampled_rows = max(1, SAMPLE_SIZE * spec.shape[0] // spec.numel)
            differences = (
                (
                    received[spec.name][:, :, :sampled_rows]
                    - local[spec.name][:, None, :sampled_rows]
                )
                .flatten(2)[:, :, :SAMPLE_SIZE]
                .cpu()
                .double()
            )
            squares += differences.square_().sum(2) * (spec.numel / differences.shape[2])
            matrices += 1
    shares: list[list[float]] = []
    for plan, distances in zip(merges, (squares / max(1, matrices)).sqrt().tolist(), strict=True):

        def compare_all(plan: MergePlan = plan) -> PairwiseSimilarity:
            models = [
                fleet.row(plan.row),
                *(select_rows(offered, author) for author in plan.authors),
            ]
            return compare(learners.schema, [sample(learners.schema, model) for model in models])

        factors = learners.mergers[plan.row].distance_weighting.weight_factors(
            distances[: len(plan.authors)], compare_all
        )
        weights = [weight * factor for weight, factor in zip(plan.weights, factors, strict=True)]
        total = plan.local_weight + sum(weights)
        shares.append([weight / total for weight in weights] + [0.0] * (max_authors - len(weights)))
    for name, value in local.items():
        shared = torch.tensor(shares, dtype=value.dtype, device=device)[:, None]
        kept = value.flatten(1)[:, None].mul_(1 - shared.sum(2, keepdim=True))
        state[name][rows] = kept.baddbmm_(shared, received[name].flatten(2)).view(value.shape)


def averaged_tensors(learners: Learners) -> Iterator[TensorSpec]:
    """Yield the tensors that a mean of models changes."""
    return (
        spec
        for spec in learners.schema.tensors
        if spec.role not in LOCAL_ROLES and spec.dtype in FLOATS and spec.numel
    )
