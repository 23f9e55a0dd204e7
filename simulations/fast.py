"""Learning without a network, to compare with: gossip in less time (`fidelity = "fast"`), and
baselines.

Owns the times of a node's rounds, and the choice of models it merges. Rounds, weights and merges
are those of the protocol, and models those of `Learners`. But nodes never dial, encode or sign,
links never break, and nodes are never off. So it shows how well a swarm learns, in less time, and
nothing else: a scenario with faults is refused. It ends where faithful runs end; half-way there it
was 0.02 of accuracy ahead (`tests/simulations/test_fast.py`: 16 nodes, mean of three seeds).

A round begins with a merge of the models that have come since the last merge. Nodes whose rounds
begin, or whose steps are done, at about the same time (`TOGETHER`) are merged and trained as one.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import fields, replace
from functools import partial
from hashlib import sha256
from itertools import pairwise
from statistics import mean

import numpy as np

from p2pnode.errors import ConfigError
from p2pnode.protocols.encoding import PLAIN
from p2pnode.protocols.gossip.rounds import round_steps
from p2pnode.protocols.gossip.weights import HeardAges, merge_weights
from p2pnode.protocols.merging import rule_named
from p2pnode.protocols.merging.momentum import LOCAL_PROGRESS_WEIGHT, effective_momentum
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.simulations.environment.network import neighbors
from p2pnode.simulations.environment.world import World
from p2pnode.simulations.result import Point, Result
from p2pnode.simulations.scenarios.scenario import Faults, Scenario
from p2pnode.simulations.training.data import cloned
from p2pnode.simulations.training.fleet import Fleet, by_row, select_rows
from p2pnode.simulations.training.learners import Learners
from p2pnode.simulations.training.trainers import MergePlan, averaged, merge_together

TOGETHER = 0.25  # of a round
# of a signed offer's frame; of the request for a model and the head of its chunk
OFFER_BYTES = 180
REQUEST_BYTES = 90
UNHEARD = ("grace_s", "attackers")  # keys without effect where there are no faults


class _Node:
    """State of a node besides its model.

    `ready`, `merged`: by author, the newest version that waits, and that was merged.

    `old`: authors whose versions came before the last merge. `due`: when the local steps of its
    round are done, or, if it rests, the next round begins. `asked_by`: nodes that get our next
    model. `has_merged`: in this round, and in the one before.
    """

    def __init__(self) -> None:
        self.age = self.steps = self.learned = self.version = 0
        self.ages = HeardAges()
        self.ready: dict[int, int] = {}
        self.merged: dict[int, int] = {}
        self.old: set[int] = set()
        self.asked_by: list[int] = []
        self.has_merged = (False, False)
        self.todo = 0  # local steps of the present round; 0 while it rests
        self.next_round = self.due = 0.0


class FastSimulation:
    """A scenario that is ready to run. Raises ConfigError when it needs a network."""

    def __init__(self, scenario: Scenario) -> None:
        self._began = time.perf_counter()
        odd = [
            one.name
            for one in fields(Faults)
            if one.name not in UNHEARD and getattr(scenario, one.name) != one.default
        ]
        if scenario.mode != "models":
            odd.append("mode")
        if odd:
            raise ConfigError(
                f"fidelity=fast has no network, faults or ledger; leave {', '.join(odd)} out, or "
                "fidelity."
            )
        self._scenario = scenario
        self._limits = scenario.core_limits()
        self._world = World(scenario.seed)
        self._random = self._world.randomness("fast")
        self._round_s = max(scenario.cycle_s, scenario.local_steps * scenario.step_s)
        self.learners = Learners(scenario, self._world, scenario.nodes)
        if not isinstance(fleet := self.learners.fleet, Fleet):
            raise ConfigError(
                "this task's models can't be trained as one, which fidelity=fast needs; leave it "
                "out."
            )
        self._fleet = fleet
        graph = neighbors(
            scenario.topology, scenario.nodes, scenario.degree, self._world.seed("topology")
        )
        self._nodes = [_Node() for _ in range(scenario.nodes)]
        self._names = [PeerId(sha256(b"%d" % index).digest()) for index in range(scenario.nodes)]
        self._speeds = [
            1 + scenario.speed_spread * self._random.uniform(-1, 1) for _ in self._nodes
        ]
        self._offered = cloned(fleet.state)  # each node's model as last learned
        self._shown = cloned(fleet.state)  # each node's model as last merged
        self._last = {
            spec.name: fleet.state[spec.name].clone()
            for spec in averaged(self.learners)
            if scenario.merge_momentum
        }
        self._neighbors = graph or []
        self._neighbors_until = math.inf if graph else 0.0
        self._trace = sha256()
        self._series: list[Point] = []
        self._merges = self._refused = self._models = self._offers = self._rounds = 0

    def run(self, progress: Callable[[float], None] | None = None) -> Result:
        """Run to the end."""
        scenario = self._scenario
        tested = 0.0
        for node in self._nodes:
            node.due = self._random.uniform(0, scenario.start_s)
        self._reshuffle(0.0)
        self._evaluate(0.0)
        while (now := min(node.due for node in self._nodes)) < scenario.seconds:
            if now >= tested + scenario.evaluate_s:
                tested = now
                self._evaluate(now)
            self._reshuffle(now)
            until = now + TOGETHER * self._round_s
            self._begin(
                [
                    index
                    for index, node in enumerate(self._nodes)
                    if not node.todo and node.due < until
                ]
            )
            done = [
                index for index, node in enumerate(self._nodes) if node.todo and node.due < until
            ]
            self._train(done, min(tested + scenario.evaluate_s, scenario.seconds))
            if progress is not None:
                progress(now)
        self._evaluate(scenario.seconds)
        return self._result()

    def _begin(self, rows: Sequence[int]) -> None:
        """Begin the rounds of these nodes with a merge of the models that have come since the last
        one.
        """
        scenario = self._scenario
        cycle_s = max(self._scenario.cycle_s, self._limits.round_s_min)
        merges = [one for row in rows if (one := self._choose(row)) is not None]
        self._merge(merges)
        merging = {one.row for one in merges}
        for row in rows:
            node = self._nodes[row]
            step_s = scenario.step_s * self._speeds[row]
            node.todo = round_steps(
                scenario.local_steps, node.age, round(cycle_s / step_s) if node.steps else 0
            )
            node.next_round = node.due + cycle_s * (1 if node.steps else self._random.random())
            node.due += scenario.merge_s if row in merging else 0.0
            node.due += (
                node.todo * step_s * (1 + scenario.step_jitter * self._random.uniform(-1, 1))
            )

    def _train(self, rows: Sequence[int], test_at: float) -> None:
        """Finish the local steps of these nodes: they offer their new models, and ask others for
        their next ones.

        Models are tested next at `test_at`, each as last merged.
        """
        fleet = self._fleet
        shown = [
            row for row in rows if self._nodes[row].next_round + TOGETHER * self._round_s > test_at
        ]
        for name, value in fleet.state.items():
            self._shown[name][shown] = value[shown]
        self._go_on(rows)
        for row in rows:
            node = self._nodes[row]
            fleet.ask(row, node.todo, node.age)
            node.steps += node.todo
            node.learned += node.todo
            node.age += node.todo
        for row in rows:
            self.learners.trained(row, partial(select_rows, self._offered, row))
        for name, value in fleet.state.items():
            self._offered[name][rows] = value[rows]
        self._rounds += len(rows)
        for row in rows:
            node = self._nodes[row]
            node.version = node.version + 1
            node.todo = 0
            node.due = max(node.next_round, node.due)
            known = self._neighbors[row]
            partners = self._random.sample(known, min(len(known), self._scenario.fan_out))
            for other in {*partners, *node.asked_by}:
                self._hand_over(row, other)
            node.asked_by.clear()
            for other in partners:
                self._nodes[other].asked_by.append(row)

    def _go_on(self, rows: Sequence[int]) -> None:
        """Apply momentum where a merge followed a merge: `protocols.merging.momentum`, for many
        nodes at once.
        """
        onward = [row for row in rows if all(self._nodes[row].has_merged)]
        momenta = [
            effective_momentum(self._scenario.merge_momentum, self._nodes[row].todo)
            for row in onward
        ]
        for name, last in self._last.items():
            state = self._fleet.state[name]
            merged = state[rows]
            before = last[onward]
            way = (
                state[onward]
                - before
                + LOCAL_PROGRESS_WEIGHT * (self._offered[name][onward] - before)
            )
            state[onward] += by_row(way.new_tensor(momenta), way) * way
            last[rows] = merged
        for row in rows:
            self._nodes[row].has_merged = (False, self._nodes[row].has_merged[0])

    def _choose(self, row: int) -> MergePlan | None:
        """Choose the models that this node merges now, with their weights; None where no model has
        come.
        """
        node = self._nodes[row]
        authors = self._random.sample(list(node.ready), len(node.ready))
        chosen = sorted(authors, key=node.old.__contains__)[: self._scenario.merge_inputs_max]
        self._models += len(chosen)
        for author in chosen:
            node.merged[author] = node.ready.pop(author)
        node.old = set(node.ready)
        if not chosen:
            return None
        ages = [self._nodes[author].age for author in chosen]
        own, weights = merge_weights(
            node.age,
            ages,
            node.ages.usual(node.age),
            node.steps,
            ratio_max=self._limits.newcomer_ratio_max,
            own_share_min=self._limits.own_share_min,
            self_weight=self._scenario.self_weight or None,
        )
        return MergePlan(row, own, chosen, weights)

    def _merge(self, merges: Sequence[MergePlan]) -> None:
        kept = merge_together(self.learners, self._offered, merges)
        for one, good in zip(merges, kept, strict=True):
            self._trace.update(np.array([one.row, *one.authors, good]).tobytes())
            self._merges += good
            self._refused += not good
            if good:
                node = self._nodes[one.row]
                ages = [self._nodes[author].age for author in one.authors]
                node.has_merged = (True, node.has_merged[1])
                node.age = node.ages.merged(node.age, ages, node.learned, node.steps)
                node.learned = 0

    def _hand_over(self, author: int, to: int) -> None:
        """Offer the newest model of `author` to node `to`, which may fetch it for its next
        merge.
        """
        version = self._nodes[author].version
        receiver = self._nodes[to]
        self._offers += 1
        if not version or version <= max(
            receiver.merged.get(author, 0), receiver.ready.get(author, 0)
        ):
            return
        receiver.ages.hear(self._names[author], self._nodes[author].age)
        receiver.ready[author] = version
        receiver.old.discard(author)

    # --- neighbors --------------------------------------------------------------------------------

    def _reshuffle(self, now: float) -> None:
        """Without a given graph, make nodes neighbors in random rings, and in new rings after a
        while, as an overlay rotates.
        """
        if now < self._neighbors_until:
            return
        self._neighbors_until = now + self._limits.swap_s
        count = len(self._nodes)
        known: list[set[int]] = [set() for _ in self._nodes]
        for _ in range(0, self._limits.active_view_max, 2):
            ring = self._random.sample(range(count), count)
            for one, other in pairwise([*ring, ring[0]] if count > 1 else ()):
                known[one].add(other)
                known[other].add(one)
        self._neighbors = [sorted(one) for one in known]

    # --- result -----------------------------------------------------------------------------------

    def _evaluate(self, now: float) -> None:
        models = [
            self._fleet.row(row) if node.todo else select_rows(self._shown, row)
            for row, node in enumerate(self._nodes)
        ]
        found = self.learners.accuracies(models)
        steps = sum(node.steps for node in self._nodes) / len(self._nodes)
        self._series.append(
            Point(now, self._bytes, steps, sum(found) / len(found), min(found), max(found))
        )

    @property
    def _bytes(self) -> int:
        """Bytes that the swarm would have sent."""
        return self._offers * OFFER_BYTES + self._models * (
            self.learners.model_bytes_max + REQUEST_BYTES
        )

    def _result(self) -> Result:
        scenario = self._scenario
        accuracy = self._series[-1].accuracy_mean
        missed = scenario.target_accuracy and accuracy < scenario.target_accuracy
        text = f"promise: mean accuracy ends at {accuracy:.3f}, below {scenario.target_accuracy}"
        return Result(
            scenario=scenario,
            trace_hash=self._trace.hexdigest(),
            virtual_seconds=scenario.seconds,
            wall_seconds=round(time.perf_counter() - self._began, 3),
            nodes=scenario.nodes,
            parameters=self.learners.parameters,
            events=self._rounds + self._merges + self._refused + self._offers + self._models,
            messages=self._offers + 2 * self._models,
            bytes=self._bytes,
            merges=self._merges,
            merges_refused=self._refused,
            violations=[text] if missed else [],
            series=self._series,
            **self.learners.measure,
        )


# --- baselines ------------------------------------------------------------------------------------
# Each node alone, a server that averages all models, and one machine that has all data.
#
# Owns these three, with the same shards, first models and steps as the simulated swarm. No node
# waits and nothing is lost, which flatters the server. Each baseline has a learning rate of its
# own, since the task's may suit only swarms.
#
# Source of the server's rule: FedAvg (McMahan et al. 2017, arXiv 1602.05629), all nodes in every
# round, weighted by their samples. Nodes keep their momentum between rounds.


ALONE = "each node alone"
SERVER = "a server (FedAvg)"
POOLED = "all data on one machine"
ROUNDS_UNTESTED = 3  # between two tests
# Of the task's learning rate. The lowest first: where it diverges (NaN), the others do too.
LR_FACTORS = (0.25, 0.5, 1.0)
MEASURED = ("steps", "accuracy_mean", "accuracy_min", "accuracy_max")


def baselines(
    scenario: Scenario, steps: int, *, lower_is_better: bool = False
) -> Iterator[tuple[str, float, list[Point]]]:
    """Yield each baseline's name, its choice of `LR_FACTORS`, and its curve over `steps` local
    steps.

    Raises ConfigError.

    The choice is the best by test data, mean over all tests, with the next seed. `lower_is_better`:
    as of the task's metric.
    """
    calm = replace(scenario.control, mode="models", encoding=PLAIN, byzantine_max=0)
    samples = scenario.node_samples * scenario.nodes
    whole = replace(
        calm,
        nodes=1,
        bootstraps=1,
        split="labels",
        alpha=0.0,
        node_samples=samples,
        topology="overlay",
        repair=False,
    )
    for name, one in ((ALONE, calm), (SERVER, calm), (POOLED, whole)):
        other = replace(one, seed=one.seed + 1)
        found = {
            factor: mean(
                point.accuracy_mean
                for point in _learn(other, steps, factor, averages=name == SERVER)
            )
            for factor in LR_FACTORS
        }
        factor = (min if lower_is_better else max)(found, key=found.__getitem__)
        yield name, factor, _learn(one, steps, factor, averages=name == SERVER)


def at_steps(series: Sequence[Point], steps: float) -> Point | None:
    """Return the swarm's figures after `steps`, interpolated between two tests; None beyond the
    last test.
    """
    for before, after in pairwise(series):
        if before.steps <= steps <= after.steps:
            share = (steps - before.steps) / max(after.steps - before.steps, 1e-9)
            found = {
                key: getattr(before, key) + share * (getattr(after, key) - getattr(before, key))
                for key in MEASURED
            }
            return replace(after, **found)
    return None


def _learn(scenario: Scenario, steps: int, lr_factor: float, *, averages: bool) -> list[Point]:
    """Train all nodes for `steps`.

    `averages`: after every `local_steps` of them a server gives all the mean of their models.
    """
    learners = Learners(scenario, World(scenario.seed), scenario.nodes, lr_factor=lr_factor)
    fleet = learners.fleet
    nodes = range(scenario.nodes)
    done = sent = 0

    def tested() -> Point:
        found = learners.accuracies([fleet.row(node) for node in nodes])
        return Point(
            done * scenario.step_s, sent, done, sum(found) / len(found), min(found), max(found)
        )

    series = [tested()]
    while done < steps:
        count = min(scenario.local_steps, steps - done)
        for node in nodes:
            fleet.ask(node, count, done)
        for node in nodes:
            fleet.trained(node)
        done += count
        if averages and len(nodes) > 1:
            blobs = [learners.blob(node) for node in nodes]
            (weight, first), *others = [
                (learners.samples(node), learners.decode(blobs[node])) for node in nodes
            ]
            merged = rule_named("FedAvg").merge(learners.schema, first, weight, others)
            for node in nodes:
                fleet.put(node, merged)
            sent += 2 * sum(map(len, blobs))  # to the server and back
        if done // scenario.local_steps % ROUNDS_UNTESTED == 0 or done == steps:
            series.append(tested())
    return series
