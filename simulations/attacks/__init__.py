"""Attacks on gossip learning, by name.

A user's own attack is a function like those in `MODELS`. The built-in attacks are of three kinds:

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

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any

from torch import Tensor

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.protocols.encoding.tensors import State
from p2pnode.protocols.registry import check_name, is_user_code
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
from p2pnode.user_code.loading import load_function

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
        spec: The name of an attack, several names joined by `+`, or the user's own function.

    Raises:
        ValueError: A name is unknown.
    """

    def __init__(self, spec: object) -> None:
        names = [] if is_user_code(spec) else str(spec).split("+")
        for name in names:
            check_name("attack", ATTACKS, name)
        self.data = [DATA[name] for name in names if name in DATA]
        self.claims = [CLAIMS[name] for name in names if name in CLAIMS]
        self.models = [MODELS[name] for name in names if name in MODELS]
        if is_user_code(spec):
            self.models = [partial(_user_attack, load_function("attack", spec))]
        elif not self.data and not self.models:
            self.models = [zeros]


def _user_attack(function: Callable[[AttackerView], Any], view: AttackerView) -> State:
    def forms(model: Mapping[str, Any]) -> dict[str, object]:
        tensors = {name: value for name, value in model.items() if isinstance(value, Tensor)}
        return {name: (value.shape, value.dtype) for name, value in tensors.items()}

    copy = {name: value.clone() for name, value in view.learned.items()}
    model = function(replace(view, learned=copy))
    if not isinstance(model, dict) or forms(model) != forms(view.learned):
        raise ConfigError(
            "an attack must return a dict with the names, shapes and dtypes of view.learned",
            code=ErrorCode.INVALID_VALUE,
            subject="attack",
        )
    return model
