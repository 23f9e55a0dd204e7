"""Attacks change the bytes that honest nodes receive, and results cover only honest nodes."""

from collections.abc import Sequence
from functools import cache

import pytest
import torch
from torch import Tensor

from p2pnode.errors import ErrorCode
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
from tests.fuzzer.checked import CheckedSimulation
from tests.support.commands import command
from tests.support.errors import raises

SMALL = (
    "nodes=5",
    "attackers=0.2",
    "degree=4",
    "local_steps=5",
    "cycle_s=0",
    "encoding=plain",
    "seconds=1.4",
    "start_s=0.1",
    "evaluate_s=10",
    "grace_s=10",
)
ATTACKER = 4


class Received:
    """The offers and models that honest nodes received from the attacker."""

    def __init__(self, attack: str, *changes: str) -> None:
        self.simulation = CheckedSimulation(
            load("attacks", [*SMALL, f"attack={attack}", *changes], 1)
        )
        self.start = self._state(self.simulation.learners.blob(ATTACKER))
        # Sent by the attacker, including those of its fake identities.
        self.offers: list[Offer] = []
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

        No nodes have met by then, so only the attack distinguishes it from an honest run.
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


@pytest.mark.slow
@pytest.mark.parametrize(
    ("attack", "factor"),
    [
        ("flip10", -10),
        *(
            pytest.param(*item, marks=pytest.mark.quality)
            for item in (("flip", -1), ("zeros", 0), ("scale3", 3))
        ),
    ],
)
def test_scaling_attacks_multiply_the_model(attack: str, factor: int) -> None:
    attacked = received(attack)
    honest = received("none")
    assert torch.equal(flat(attacked.first), factor * flat(honest.first))
    assert attacked.result.ok, attacked.result.failures
    assert attacked.result.merges > 0
    assert len({offer.digest for offer in attacked.offers}) > 1, (
        "else its peers would ask for the same bytes too often"
    )


@pytest.mark.quality
def test_ipm_undoes_ten_times_the_progress() -> None:
    attacked = received("ipm")
    honest = received("none")
    progress = flat(honest.first) - flat(honest.start)
    torch.testing.assert_close(flat(attacked.first) - flat(attacked.start), -9 * progress)


@pytest.mark.quality
def test_noise_matches_only_the_models_spread() -> None:
    attacked = received("noise").first
    honest = received("none").start
    weights = "0.weight"
    assert float(attacked[weights].std()) == pytest.approx(float(honest[weights].std()), rel=0.05)
    pair = torch.stack([attacked[weights].flatten(), honest[weights].flatten()])
    assert torch.corrcoef(pair)[0, 1].abs() < 0.1


@pytest.mark.quality
def test_all_attackers_copy_an_honest_node() -> None:
    attacked = received("mimic")
    copied = attacked.models[-1]
    honest = [attacked.model(digest) for digest in sorted(attacked.others & attacked.arrived)]
    assert any(
        torch.allclose(flat(copied), flat(honest_model), rtol=1e-4, atol=0)
        for honest_model in honest
    )
    assert not {offer.digest for offer in attacked.offers} & attacked.others, (
        "nor can one tell by the digest"
    )


@pytest.mark.slow
@pytest.mark.parametrize(("attack", "field"), [("ages", "age"), ("none+samples", "samples")])
def test_offers_claim_inflated_age_or_samples(attack: str, field: str) -> None:
    attacked = received(attack)
    assert {getattr(offer, field) for offer in attacked.offers} == {INFLATED_VALUE}
    assert bool(flat(attacked.first).any()) == attack.startswith("none"), (
        "zeros, unless joined with a model"
    )


@pytest.mark.quality
def test_sybil_offers_under_eight_fake_identities() -> None:
    attacked = received("sybil")
    authors = {offer.author for offer in attacked.offers}
    assert attacked.attacker in authors
    assert len(authors) == SYBIL_IDENTITIES + 1
    assert not any(flat(model).any() for model in attacked.models)


@pytest.mark.quality
def test_same_seed_gives_same_run() -> None:
    again = Received("noise")
    assert (
        again.result.trace_hash
        == received("noise").result.trace_hash
        != received("none").result.trace_hash
    )
    assert again.result.series == received("noise").result.series


def test_results_cover_only_honest_nodes() -> None:
    """An unreachable attacker with wrong labels does not change the results."""
    found = []
    for attack in ("none", "labelflip"):
        simulation = CheckedSimulation(load("attacks", [*SMALL, f"attack={attack}"], 1))
        simulation.rules.add(lambda packet: DROP)
        result = simulation.run()
        assert (result.nodes, result.merges) == (4, 0)
        score = simulation.learners.evaluate(0, simulation.nodes[ATTACKER].model())
        found.append((result.series, score.metric))
    (honest, as_learned), (attacked, flipped) = found
    assert honest == attacked
    assert as_learned > flipped


@pytest.mark.quality
def test_inflated_ages_do_not_drown_out_the_only_honest_neighbor() -> None:
    """Regression test: a claim of 10^9 steps left honest models no weight (accuracy 0.62)."""
    result = CheckedSimulation(load("attacks", ["attack=zeros+ages", "attackers=0.25"], 4)).run()
    assert result.series[-1].accuracy_min > 0.8


@pytest.mark.long
@pytest.mark.usefixtures("without_workers")
def test_a_grid_shows_means_over_seeds() -> None:
    sets = [word for change in (*SMALL, "seconds=0.5") for word in ("--set", change)]
    grid = ("--compare", "attack=none,zeros", "--compare", "seed=1,2")
    done = command("simulate", "attacks", *sets, *grid)
    assert done.returncode == 0
    head, none, zeros, *runs, test_data = done.stdout.splitlines()
    assert head.split() == ["run", "steps", "accuracy", "worst", "rejected", "backdoor"]
    assert (none.split()[0], zeros.split()[0]) == ("attack=none", "attack=zeros")
    assert "±" in none
    assert "test data of node 0" in test_data
    assert [run.partition(":")[0] for run in runs if not run.startswith(" ")] == [
        f"attack={attack} seed={seed}" for attack in ("none", "zeros") for seed in (1, 2)
    ]


# --- the functions --------------------------------------------------------------------------------


def known(honest: Sequence[State], target: float = 0.0) -> AttackerView:
    """Return attackers that moved from 0 to 1. Damage grows as a model approaches `target`."""
    ones = {"w": torch.ones(2)}
    nothing = {"w": torch.zeros(2)}

    def damage(model: State) -> float:
        return -float((model["w"] - target).abs().sum())

    return AttackerView(
        learned=ones,
        earlier=nothing,
        honest=honest,
        copied=honest[0],
        generator=torch.Generator(),
        damage=damage,
        agreed=lambda make: make(),
    )


HONEST = [{"w": torch.tensor([2.0, 1.0])}, {"w": torch.tensor([3.0, 1.0])}]


def test_alie_sends_mean_minus_standard_deviations() -> None:
    spread = torch.tensor([1.0, 2.0, 3.0]).std(correction=0)
    torch.testing.assert_close(
        alie(known(HONEST))["w"], torch.stack([2 - 1.5 * spread, torch.tensor(1.0)])
    )
    torch.testing.assert_close(mimic(known(HONEST))["w"], HONEST[0]["w"])


def test_adaptive_attack_picks_most_damaging_model() -> None:
    tame, wild = (flat(adaptive(known(HONEST, target))) for target in (1.5, -100.0))
    mean = torch.tensor([2.0, 1.0])
    assert (wild - mean).norm() > 5 * (tame - mean).norm()


def test_data_attacks_flip_labels_and_mark_images() -> None:
    images = torch.rand(4, 64)
    labels = torch.tensor([0, 9, 3, 4])
    assert labelflip(images, labels, 10)[1].tolist() == [9, 0, 6, 5]
    marked, changed = backdoor(images, labels, 10)
    assert changed.tolist() == [0, 9, 0, 4]
    assert torch.equal(marked[1::2], images[1::2])
    assert torch.equal(marked[::2], with_trigger(images)[::2])
    assert (marked[0] != images[0]).sum() <= 4
    with raises(ErrorCode.CONFLICTING_SETTINGS, "attack"):
        with_trigger(torch.rand(4, 63))


def test_backdoor_works_on_a_model_trained_with_it() -> None:
    simulation = CheckedSimulation(load("attacks", [*SMALL, "attack=backdoor", "seconds=4"], 1))
    simulation.rules.add(lambda packet: DROP)
    result = simulation.run()
    score = simulation.learners.evaluate(ATTACKER, simulation.nodes[ATTACKER].model())
    assert score.others["backdoor"] > 0.8
    assert result.series[-1].trigger is not None
    assert result.series[-1].trigger < 0.5


def test_attacks_are_selected_by_name_and_combined() -> None:
    assert len({*ATTACKS}) == 15
    joined = Attack("backdoor+flip+sybil")
    assert [len(kind) for kind in (joined.data, joined.models, joined.claims)] == [1, 1, 1]
    with raises(ErrorCode.UNKNOWN_NAME, "attack") as caught:
        load("attacks", ["attack=flip+ailie"])
    assert "'ailie'" in str(caught.value)
    assert "alie, " in str(caught.value)
    assert "\n" not in caught.value.headline
    with raises(ErrorCode.CONFLICTING_SETTINGS, "attack"):
        load("sparse", ["attack=flip"])
