"""Attacks on gossip learning, by name.

To add an attack, write a function and list it in one of these tables:

* `DATA`: changes the samples that the attacker trains on.
* `MODELS`: crafts the model that the attacker sends.
* `CLAIMS`: changes the attacker's offers.

Names joined by `+` form one attack, such as `backdoor+sybil`. On their own, claims are made about
an all-zero model.

**Threat model.** Attackers are members, with keys, links and samples. They follow the protocol and
run real cores, so they can misrepresent only themselves. They collude: each knows the code, the
merge rule, all attackers' models, and every honest model that reached any of them. They cannot read
other members' samples, forge signatures, or break links between others.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from torch import Tensor

from p2pnode.protocols.encoding.tensors import State
from p2pnode.protocols.registry import check_name
from p2pnode.protocols.wire.identity import PeerId
from p2pnode.protocols.wire.messages import Offer
from p2pnode.simulations.attacks.claims import ages, samples, sybil
from p2pnode.simulations.attacks.data import backdoor, labelflip
from p2pnode.simulations.attacks.models import (
    AttackerView,
    adaptive,
    alie,
    flip,
    flip10,
    ipm,
    mimic,
    noise,
    none,
    scale3,
    zeros,
)

DATA: Mapping[str, Callable[[Tensor, Tensor, int], tuple[Tensor, Tensor]]] = {
    "labelflip": labelflip,
    "backdoor": backdoor,
}
MODELS: Mapping[str, Callable[[AttackerView], State]] = {
    attack.__name__: attack
    for attack in (none, flip, flip10, zeros, scale3, noise, alie, ipm, mimic, adaptive)
}
CLAIMS: Mapping[str, Callable[[Offer, Sequence[PeerId]], Sequence[Offer]]] = {
    "ages": ages,
    "samples": samples,
    "sybil": sybil,
}
ATTACKS: Mapping[str, Any] = {**MODELS, **DATA, **CLAIMS}


class Attack:
    """The functions of an attack. Functions of the same kind are applied in order.

    Args:
        text: The name of an attack, or several names joined by `+`.

    Raises:
        ValueError: A name is unknown.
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
