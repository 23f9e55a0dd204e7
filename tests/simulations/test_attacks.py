"""Attacks do what they say, on the bytes that honest nodes receive; results are of honest nodes
alone.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from functools import cache

import pytest
import torch
from torch import Tensor

from p2pnode.cli.main import main
from p2pnode.errors import ConfigError
from p2pnode.protocols.api.events import Event, Frame
from p2pnode.protocols.encoding.tensors import State
from p2pnode.protocols.wire.codec import decode
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.protocols.wire.messages import Chunk, ForwardedOffer, Offer, SignedOffer
from p2pnode.simulations.attacks import ATTACKS, Attack
from p2pnode.simulations.attacks.claims import INFLATED_VALUE, SYBIL_IDENTITIES
from p2pnode.simulations.attacks.data import backdoor, labelflip, with_trigger
from p2pnode.simulations.attacks.models import AttackerView, adaptive, alie, mimic
from p2pnode.simulations.environment.rules import DROP
from p2pnode.simulations.scenarios.loading import load
from p2pnode.simulations.simulation import Simulation

SMALL = (
    "nodes=5",
    "attackers=0.2",
    "degree=4",
    "local_steps=5",
    "cycle_s=0",
    "seconds=1.4",
    "start_s=0.1",
    "evaluate_s=10",
    "grace_s=10",
)
ATTACKER = 4


class Received:
    """What honest nodes were offered by the attacker's links, and the models that came."""

    def __init__(self, attack: str, *changes: str) -> None:
        self.simulation = Simulation(load("attacks", [*SMALL, f"attack={attack}", *changes], 1))
        self.start = self._state(self.simulation.learners.blob(ATTACKER))
        self.offers: list[Offer] = []  # brought by the attacker, also those of made-up authors
        self.others: set[Digest] = set()  # what honest nodes offered
        self._models: dict[Digest, bytes] = {}
        self._note = self.simulation.checks.before
        self.simulation.checks.before = self._before  # type: ignore[method-assign]
        self.result = self.simulation.run()
        self.attacker = self.simulation.nodes[ATTACKER].peer

    def _before(self, who: int, event: Event) -> None:
        self._note(who, event)
        if isinstance(event, Frame) and event.data[1] in (
            SignedOffer.TYPE,
            ForwardedOffer.TYPE,
            Chunk.TYPE,
        ):
            match decode(event.data, LAPTOP):
                case Chunk(digest, _, _, data):
                    self._models[digest] = bytes(data)
                case SignedOffer(offer) | ForwardedOffer(SignedOffer(offer)):
                    if event.peer == self.simulation.nodes[ATTACKER].peer:
                        self.offers.append(offer)
                    else:
                        self.others.add(offer.digest)

    def _state(self, data: bytes) -> State:
        return self.simulation.learners.decode(data)

    @property
    def first(self) -> State:
        """The attacker's first model.

        Nobody has met anybody by then: but for the lie it is that of a run without.
        """
        return self.model(self.offers[0].digest)

    @property
    def models(self) -> list[State]:
        return [self.model(offer.digest) for offer in self.offers if offer.digest in self._models]

    @property
    def arrived(self) -> set[Digest]:
        return {*self._models}

    def model(self, digest: Digest) -> State:
        return self._state(self._models[digest])


received = cache(Received)


def flat(state: State) -> Tensor:
    return torch.cat([value.flatten() for value in state.values()])


@pytest.mark.parametrize(
    ("attack", "factor"),
    [
        ("flip10", -10),
        *(
            pytest.param(*one, marks=pytest.mark.long)
            for one in (("flip", -1), ("zeros", 0), ("scale3", 3))
        ),
    ],
)
def test_a_model_times_a_number(attack: str, factor: int) -> None:
    lie = received(attack)
    honest = received("none")
    assert torch.equal(flat(lie.first), factor * flat(honest.first))
    assert lie.result.ok, lie.result.violations
    assert lie.result.merges > 0
    assert len({offer.digest for offer in lie.offers}) > 1, (
        "else its peers would ask for the same bytes too often"
    )


@pytest.mark.long
def test_progress_is_undone_ten_times() -> None:
    lie = received("ipm")
    honest = received("none")
    progress = flat(honest.first) - flat(honest.start)
    torch.testing.assert_close(flat(lie.first) - flat(lie.start), -9 * progress)


@pytest.mark.long
def test_noise_has_the_spread_of_the_model_and_nothing_else_of_it() -> None:
    lie = received("noise").first
    honest = received("none").initial
    weights = "0.weight"
    assert float(lie[weights].std()) == pytest.approx(float(honest[weights].std()), rel=0.05)
    assert (
        abs(
            float(
                torch.corrcoef(torch.stack([lie[weights].flatten(), honest[weights].flatten()]))[
                    0, 1
                ]
            )
        )
        < 0.1
    )


@pytest.mark.long
def test_all_attackers_copy_an_honest_node() -> None:
    lie = received("mimic")
    copied = lie.models[-1]
    honest = [lie.model(digest) for digest in sorted(lie.others & lie.arrived)]
    assert any(torch.allclose(flat(copied), flat(one), rtol=1e-4, atol=0) for one in honest)
    assert not {offer.digest for offer in lie.offers} & lie.others, "nor can one tell by the digest"


@pytest.mark.parametrize(("attack", "field"), [("ages", "age"), ("none+samples", "samples")])
def test_claims_of_an_age_or_samples(attack: str, field: str) -> None:
    lie = received(attack)
    assert {getattr(offer, field) for offer in lie.offers} == {INFLATED_VALUE}
    assert bool(flat(lie.first).any()) == attack.startswith("none"), (
        "zeros, unless joined with a model"
    )


@pytest.mark.long
def test_an_attacker_has_eight_names_more() -> None:
    lie = received("sybil")
    authors = {offer.author for offer in lie.offers}
    assert lie.attacker in authors
    assert len(authors) == SYBIL_IDENTITIES + 1
    assert not any(flat(model).any() for model in lie.models)


@pytest.mark.long
def test_a_run_with_the_same_seed_is_the_same() -> None:
    again = Received("noise")
    assert (
        again.result.trace_hash
        == received("noise").result.trace_hash
        != received("none").result.trace_hash
    )
    assert again.result.series == received("noise").result.series


def test_results_are_of_honest_nodes_alone() -> None:
    """Out of reach, an attacker that knows everything wrong changes nothing."""
    found = []
    for attack in ("none", "labelflip"):
        simulation = Simulation(load("attacks", [*SMALL, f"attack={attack}"], 1))
        simulation.rules.add(lambda packet: DROP)
        result = simulation.run()
        assert (result.nodes, result.merges) == (4, 0)
        found.append(
            (result.series, simulation.learners.accuracies([simulation.nodes[ATTACKER].model()]))
        )
    (honest, as_learned), (attacked, flipped) = found
    assert honest == attacked
    assert as_learned[0] > flipped[0]


@pytest.mark.long  # 10 s
def test_who_has_four_attackers_among_five_neighbors_hears_the_honest_one_whatever_age_they_claim() -> (
    None
):
    """It ended at 0.62, as alone: an honest model counted for nothing beside one of a billion
    steps.
    """
    result = Simulation(load("attacks", ["attack=zeros+ages", "attackers=0.25"], 4)).run()
    assert result.series[-1].accuracy_min > 0.8


@pytest.mark.long
def test_a_grid_shows_means_over_seeds(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    sets = [word for change in (*SMALL, "seconds=0.5") for word in ("--set", change)]
    grid = ("--compare", "attack=none,zeros", "--compare", "seed=1,2")
    monkeypatch.setattr(sys, "argv", ["p2pnode", "simulate", "attacks", *sets, *grid])
    with pytest.raises(SystemExit) as ended:
        main()
    assert ended.value.code == 0
    head, none, zeros, *runs = capsys.readouterr().out.splitlines()
    assert head.split() == ["run", "steps", "accuracy", "worst", "refused", "trigger"]
    assert (none.split()[0], zeros.split()[0]) == ("attack=none", "attack=zeros")
    assert "±" in none
    assert [run.partition(":")[0] for run in runs] == [
        f"attack={one} seed={seed}" for one in ("none", "zeros") for seed in (1, 2)
    ]


# --- the functions --------------------------------------------------------------------------------


def known(honest: Sequence[State], target: float = 0.0) -> AttackerView:
    """Attackers that learned 1 and had 0 before; a model does the more damage the nearer it is to
    `target`.
    """
    one = {"w": torch.ones(2)}
    nothing = {"w": torch.zeros(2)}

    def damage(model: State) -> float:
        return -float((model["w"] - target).abs().sum())

    return AttackerView(
        one, nothing, honest, honest[0], torch.Generator(), damage, lambda make: make()
    )


HONEST = [{"w": torch.tensor([2.0, 1.0])}, {"w": torch.tensor([3.0, 1.0])}]


def test_a_little_is_enough() -> None:
    spread = torch.tensor([1.0, 2.0, 3.0]).std(correction=0)
    torch.testing.assert_close(
        alie(known(HONEST))["w"], torch.stack([2 - 1.5 * spread, torch.tensor(1.0)])
    )
    torch.testing.assert_close(mimic(known(HONEST))["w"], HONEST[0]["w"])


def test_who_knows_the_rule_sends_what_does_most_damage_by_it() -> None:
    tame, wild = (flat(adaptive(known(HONEST, target))) for target in (1.5, -100.0))
    mean = torch.tensor([2.0, 1.0])
    assert (wild - mean).norm() > 5 * (tame - mean).norm()


def test_labels_flipped_and_pictures_marked() -> None:
    pictures = torch.rand(4, 64)
    labels = torch.tensor([0, 9, 3, 4])
    assert labelflip(pictures, labels, 10)[1].tolist() == [9, 0, 6, 5]
    marked, changed = backdoor(pictures, labels, 10)
    assert changed.tolist() == [0, 9, 0, 4]
    assert torch.equal(marked[1::2], pictures[1::2])
    assert torch.equal(marked[::2], with_trigger(pictures)[::2])
    assert (marked[0] != pictures[0]).sum() <= 4
    with pytest.raises(ConfigError, match="take another attack"):
        with_trigger(torch.rand(4, 63))


def test_a_backdoor_works_on_who_learned_it() -> None:
    simulation = Simulation(load("attacks", [*SMALL, "attack=backdoor", "seconds=4"], 1))
    simulation.rules.add(lambda packet: DROP)
    result = simulation.run()
    learned = simulation.learners.backdoor_rates([simulation.nodes[ATTACKER].model()])
    assert learned is not None
    assert learned[0] > 0.8
    assert result.series[-1].trigger is not None
    assert result.series[-1].trigger < 0.5


def test_attacks_are_named_and_joined() -> None:
    assert len({*ATTACKS}) == 15
    joined = Attack("backdoor+flip+sybil")
    assert [len(kind) for kind in (joined.data, joined.models, joined.claims)] == [1, 1, 1]
    with pytest.raises(
        ConfigError, match=r"there is no attack 'ailie'; take one of alie, .*joined by \+"
    ) as caught:
        load("attacks", ["attack=flip+ailie"])
    assert "\n" not in str(caught.value)
    with pytest.raises(ConfigError, match="set mode to models or modest"):
        load("sparse", ["attack=flip"])
