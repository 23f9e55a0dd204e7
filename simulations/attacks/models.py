"""Attacks that send a crafted model instead of the trained one.

Each function returns a new model, and leaves integer tensors and its inputs unchanged.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from p2pnode.protocols.encoding.tensors import State

ALIE_STDS = 1.5  # Standard deviations between ALIE's model and the mean.
# Distances from the honest mean that the adaptive attack tries, in units of the honest spread.
STRENGTHS = (1, 3, 10)


@dataclass(frozen=True, slots=True, kw_only=True)
class AttackerView:
    """What an attacker knows when it crafts a model.

    Attributes:
        learned: The model that it has just trained honestly.
        earlier: Its honestly trained model from a few rounds ago.
        honest: Recent models of distinct honest nodes that reached any attacker, oldest first.
        copied: The latest model of the honest node that all attackers copy.
        generator: The attackers' source of randomness.
        damage: Returns the loss, on the attackers' samples, of an honest node that merges the given
            model with the swarm's merge rule.
        agreed: Calls a function once on behalf of all attackers, and returns the model it crafts.
    """

    learned: State
    earlier: State
    honest: Sequence[State]
    copied: State
    generator: torch.Generator
    damage: Callable[[State], float]
    agreed: Callable[[Callable[[], State]], State]


def none(view: AttackerView) -> State:
    """Return the honest model. This is the control: the same nodes, without an attack."""
    return view.learned


def flip(view: AttackerView) -> State:
    """Return the model times -1."""
    return _map_floats(torch.neg, view.learned)


def flip10(view: AttackerView) -> State:
    """Return the model times -10."""
    return _map_floats(lambda learned: -10 * learned, view.learned)


def zeros(view: AttackerView) -> State:
    """Return zeros with the model's signs, so that the bytes change and peers keep fetching."""
    return _map_floats(lambda learned: 0 * learned, view.learned)


def scale3(view: AttackerView) -> State:
    """Return the model times 3. Its predictions hardly change; only its scale is wrong."""
    return _map_floats(lambda learned: 3 * learned, view.learned)


def noise(view: AttackerView) -> State:
    """Return Gaussian noise with the mean and the spread of each tensor of the model."""

    def drawn(learned: Tensor) -> Tensor:
        normal = torch.randn(learned.shape, generator=view.generator).to(learned)
        return learned.mean() + learned.std(correction=0) * normal

    return _map_floats(drawn, view.learned)


def alie(view: AttackerView) -> State:
    """Return the honest mean minus 1.5 standard deviations.

    Source: Baruch et al. 2019, *A Little Is Enough* (arXiv 1902.06156).
    """
    return _map_floats(lambda mean, spread: mean - ALIE_STDS * spread, *_moments(view))


def ipm(view: AttackerView) -> State:
    """Undo ten times the progress of the last rounds.

    Source: inner product manipulation (Xie et al. 2020, arXiv 1903.03936).
    """
    return _map_floats(
        lambda learned, earlier: learned - 10 * (learned - earlier), view.learned, view.earlier
    )


def mimic(view: AttackerView) -> State:
    """Copy one honest node, to overweight its data (Karimireddy et al. 2022, arXiv 2006.09365)."""
    return _disguised(view.copied, view)


def adaptive(view: AttackerView) -> State:
    """Return the model that does the most damage under the swarm's merge rule.

    As in Shejwalkar and Houmansadr 2021 (*Manipulating the Byzantine*), the candidates are the
    honest mean, moved against the weights, their spread or the latest progress. The attackers
    simulate an honest node's merge and validation with each candidate, and all send the most
    harmful one.
    """

    def worst() -> State:
        mean, spread = _moments(view)
        progress = _map_floats(torch.sub, view.learned, view.earlier)
        unit = _norm(spread)
        tried = [mean]
        for direction in (mean, spread, progress):
            scale = unit / max(_norm(direction), 1e-12)
            for strength in STRENGTHS:
                tried.append(
                    _map_floats(
                        lambda value, away, by=strength * scale: value - by * away, mean, direction
                    )
                )
        return max(tried, key=view.damage)

    return _disguised(view.agreed(worst), view)


def _disguised(model: State, view: AttackerView) -> State:
    """Perturb a model slightly, so that equal digests don't reveal colluding attackers."""
    scale = 1 + 1e-6 * float(torch.randn((), generator=view.generator))
    return _map_floats(lambda value: scale * value, model)


def _moments(view: AttackerView) -> tuple[State, State]:
    """Return the elementwise mean and standard deviation of the known honest models."""
    models = [view.learned, *view.honest]
    stacked = {name: torch.stack([model[name] for model in models]) for name in view.learned}
    return _map_floats(lambda values: values.mean(0), stacked), _map_floats(
        lambda values: values.std(0, correction=0), stacked
    )


def _norm(state: State) -> float:
    return float(
        torch.stack(
            [value.float().norm() for value in state.values() if value.is_floating_point()]
        ).norm()
    )


def _map_floats(change: Callable[..., Tensor], first: State, *others: State) -> State:
    """Apply `change` to the corresponding floating-point tensors of these models."""
    return {
        name: change(value, *(other[name] for other in others))
        if value.is_floating_point()
        else value
        for name, value in first.items()
    }
