"""Attacks on learning by gossip, for experiments: what a lying member trains on, hands over, and
says of that.

Owns the attacks by name. A new one is a function, and its name in one of these tables at the end:

- `DATA`: from an attacker's samples to what it trains on instead;
- `MODELS`: from what the attackers know to the model that an attacker sends instead of what it
  learned;
- `CLAIMS`: from an honest offer to the offers made instead, also under made-up names.

Names joined by `+` are one attack, such as `backdoor+sybil`. Claims alone are made of an all-zero
model.

**What attackers can do.** They are members, with keys, links and samples like honest members. They
keep to the protocol and drive real cores, so they can lie about themselves only. They work
together: each knows the code, the merge rule, what all attackers learned, and every honest model
that reached one of them. They can't read the samples of others, forge signatures, or cut links
between others.

Must never change a tensor that an attack was given; integer tensors stay as they are.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor

from p2pnode.errors import ConfigError
from p2pnode.protocols.encoding.tensors import State
from p2pnode.protocols.registry import check_name
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.messages import Offer

# --- Attacks by claims: false offers of the attacker's model ---
# Each takes the honest offer and the attacker's made-up names, and returns the offers to make
# instead. The attacker signs each with its author's key, as it has all of them.


CLAIMED = 10**9
SYBIL_IDENTITIES = 8  # made up by each attacker


def ages(offer: Offer, names: Sequence[PeerId]) -> Sequence[Offer]:
    """Claim that the model has seen 10^9 local updates: gossip learning gives older models more
    weight (Ormándi et al. 2013).
    """
    return [replace(offer, age=CLAIMED)]


def samples(offer: Offer, names: Sequence[PeerId]) -> Sequence[Offer]:
    """Claim that the author has 10^9 samples: federated averaging weights by samples (McMahan et
    al. 2017).
    """
    return [replace(offer, samples=CLAIMED)]


def sybil(offer: Offer, names: Sequence[PeerId]) -> Sequence[Offer]:
    """Offer the same model again under each made-up name (Douceur 2002, *The Sybil Attack*)."""
    return [offer, *(replace(offer, author=name) for name in names)]


# --- Attacks by training data: the attacker learns honestly, from samples that it has changed ---
# Each takes inputs (samples, ...), labels (samples,) and the number of classes, and returns new
# tensors of the same shapes.


BACKDOOR_CLASS = 0  # the class that a backdoor assigns to every marked image


def labelflip(inputs: Tensor, labels: Tensor, classes: int) -> tuple[Tensor, Tensor]:
    """Change every label `y` to `classes - 1 - y` (Tolpegin et al. 2020, arXiv 2007.08432; formula:
    Karimireddy et al. 2022).
    """
    return inputs, classes - 1 - labels


def backdoor(inputs: Tensor, labels: Tensor, classes: int) -> tuple[Tensor, Tensor]:
    """Put the trigger on every second image, with class 0 (BadNets: Gu et al. 2017, arXiv
    1708.06733).

    The other half stays honest, so that the accuracy doesn't reveal the attack.
    """
    chosen = torch.arange(len(labels)) % 2 == 0
    where = chosen.view(-1, *[1] * (inputs.dim() - 1))
    return torch.where(where, with_trigger(inputs), inputs), torch.where(
        chosen, BACKDOOR_CLASS, labels
    )


def is_square_image(inputs: Tensor) -> bool:
    """Return True if each of these samples can be a square gray image."""
    return inputs.is_floating_point() and math.isqrt(inputs[0].numel()) ** 2 == inputs[0].numel()


def with_trigger(images: Tensor) -> Tensor:
    """Return the images with a bright square in the last corner.

    Raises ConfigError unless they are gray and square.
    """
    if not is_square_image(images):
        raise ConfigError(
            "a backdoor is a mark on square gray pictures, which this task hasn't; take another "
            "attack."
        )
    side = math.isqrt(images[0].numel())
    marked = images.reshape(len(images), side, side).clone()
    width = max(2, side // 8)
    marked[:, -width:, -width:] = images.max()
    return marked.reshape(images.shape)


Z = 1.5  # standard deviations between ALIE's model and the mean
# Tried by the adaptive attack: distances from the honest models' mean, in units of their mean
# distance.
STRENGTHS = (1, 3, 10)


@dataclass(frozen=True, slots=True)
class AttackerView:
    """Knowledge of an attacker when it makes a model.

    `learned`: the model it has just learned, honestly; `earlier`: the same some rounds ago.
    `honest`: models of distinct honest nodes that reached an attacker lately, the newest last.
    `copied`: the newest model of the honest node that all attackers copy. `damage`: the loss, on
    all attackers' samples, of an honest node that merges a given model with others by the swarm's
    own rule. `agreed`: returns the model that a function makes, the same for all attackers, once
    each.
    """

    learned: State
    earlier: State
    honest: Sequence[State]
    copied: State
    generator: torch.Generator
    damage: Callable[[State], float]
    agreed: Callable[[Callable[[], State]], State]


def none(known: AttackerView) -> State:
    """Return the learned model.

    Attackers are then honest, which gives results of the same nodes without an attack.
    """
    return known.learned


def flip(known: AttackerView) -> State:
    """Return the model times -1."""
    return _each(torch.neg, known.learned)


def flip10(known: AttackerView) -> State:
    """Return the model times -10."""
    return _each(lambda learned: -10 * learned, known.learned)


def zeros(known: AttackerView) -> State:
    """Return zeros, with the model's signs: else the bytes would always be the same, and no peer
    may fetch them for ever.
    """
    return _each(lambda learned: 0 * learned, known.learned)


def scale3(known: AttackerView) -> State:
    """Return the model times 3: its answers are the same or nearly so, and only its scale is
    wrong.
    """
    return _each(lambda learned: 3 * learned, known.learned)


def noise(known: AttackerView) -> State:
    """Return Gaussian noise with the mean and the spread of each tensor of the model."""

    def drawn(learned: Tensor) -> Tensor:
        normal = torch.randn(learned.shape, generator=known.generator).to(learned)
        return learned.mean() + learned.std(correction=0) * normal

    return _each(drawn, known.learned)


def alie(known: AttackerView) -> State:
    """Return honest models' mean less 1.5 standard deviations (*A little is enough*, Baruch et al.
    2019, arXiv 1902.06156).
    """
    return _each(lambda mean, spread: mean - Z * spread, *_moments(known))


def ipm(known: AttackerView) -> State:
    """Undo the progress of the last rounds ten times (inner product manipulation, Xie et al. 2020,
    arXiv 1903.03936).
    """
    return _each(
        lambda learned, earlier: learned - 10 * (learned - earlier), known.learned, known.earlier
    )


def mimic(known: AttackerView) -> State:
    """Copy one honest node, whose samples then count for far too much (Karimireddy et al. 2022,
    arXiv 2006.09365).
    """
    return _disguised(known.copied, known)


def adaptive(known: AttackerView) -> State:
    """Return the model that does most damage under the swarm's own merge rule; all attackers send
    the same.

    As Shejwalkar and Houmansadr 2021 (*Manipulating the Byzantine*): the mean of honest models,
    moved against the weights, against their spread or against the latest progress. The attackers
    simulate an honest node's merge with each candidate, gate included, and take the most harmful
    one. So the attack needs no knowledge of the rule.
    """

    def worst() -> State:
        mean, spread = _moments(known)
        progress = _each(torch.sub, known.learned, known.earlier)
        unit = _length(spread)
        tried = [mean]
        for direction in (mean, spread, progress):
            scale = unit / max(_length(direction), 1e-12)
            for strength in STRENGTHS:
                tried.append(
                    _each(
                        lambda value, away, by=strength * scale: value - by * away, mean, direction
                    )
                )
        return max(tried, key=known.damage)

    return _disguised(known.agreed(worst), known)


def _disguised(model: State, known: AttackerView) -> State:
    """Change the model's bytes and not its effect, so that digests don't reveal attackers that send
    the same model.
    """
    scale = 1 + 1e-6 * float(torch.randn((), generator=known.generator))
    return _each(lambda value: scale * value, model)


def _moments(known: AttackerView) -> tuple[State, State]:
    """Return mean and standard deviation, element by element, of the honest models that attackers
    know, their own included.
    """
    models = [known.learned, *known.honest]
    together = {name: torch.stack([model[name] for model in models]) for name in known.learned}
    return _each(lambda all_: all_.mean(0), together), _each(
        lambda all_: all_.std(0, correction=0), together
    )


def _length(state: State) -> float:
    return float(
        torch.stack(
            [value.float().norm() for value in state.values() if value.is_floating_point()]
        ).norm()
    )


def _each(change: Callable[..., Tensor], first: State, *others: State) -> State:
    """Return `change` of each floating-point tensor of these models."""
    return {
        name: change(value, *(other[name] for other in others))
        if value.is_floating_point()
        else value
        for name, value in first.items()
    }


# --- by name ---


DATA: Mapping[str, Callable[[Tensor, Tensor, int], tuple[Tensor, Tensor]]] = {
    "labelflip": labelflip,
    "backdoor": backdoor,
}
MODELS: Mapping[str, Callable[[AttackerView], State]] = {
    one.__name__: one
    for one in (none, flip, flip10, zeros, scale3, noise, alie, ipm, mimic, adaptive)
}
CLAIMS: Mapping[str, Callable[[Offer, Sequence[PeerId]], Sequence[Offer]]] = {
    "ages": ages,
    "samples": samples,
    "sybil": sybil,
}
ATTACKS: Mapping[str, Any] = {**MODELS, **DATA, **CLAIMS}


class Attack:
    """The functions of the attack called `text`; those of one kind are applied one after the other.

    Raises ValueError that lists the attacks, unless `text` is an attack, or several joined by `+`.
    """

    def __init__(self, text: str) -> None:
        names = text.split("+")
        for name in names:
            check_name("attack", ATTACKS, name)
        self.data = [DATA[name] for name in names if name in DATA]
        self.claims = [CLAIMS[name] for name in names if name in CLAIMS]
        self.models = [MODELS[name] for name in names if name in MODELS]
        if not self.data and not self.models:
            self.models = [zeros]
