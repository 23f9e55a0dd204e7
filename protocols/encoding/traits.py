"""Find and name differences in what two models compute from the same weights.

A *trait* is a fact about a layer that no tensor holds, such as its activation function. Only traits
that both members report are compared, so a trait that one library version lacks, or that does not
fit into a frame, raises no alarm. This module must not import torch.
"""

import re
from collections.abc import Iterator, Mapping, Sequence

from p2pnode.protocols.wire.messages import TRAIT_BYTES_MAX, TRAITS_MAX, Trait
from p2pnode.protocols.wire.quoting import quote

REMARK = " ("  # The rest of a value is shown, but not compared.

SENT_BYTES_MAX = 4096
DIFFERENCES_SHOWN = 3

_Values = Mapping[tuple[str, str], str]  # By layer and name.


def select_traits(traits: Sequence[Trait]) -> tuple[Trait, ...]:
    """Return the traits that fit into a message. Repetitions in numbered layers come last."""
    first_of_kind: dict[tuple[str, ...], Trait] = {}
    for trait in traits:
        first_of_kind.setdefault(_kind(trait), trait)
    selected = []
    size = 0
    for trait in dict.fromkeys((*first_of_kind.values(), *traits)):
        texts = (trait.layer, trait.name, trait.value)
        if all(text.isprintable() and len(text.encode()) <= TRAIT_BYTES_MAX for text in texts):
            size += len("".join(texts).encode())
            if size <= SENT_BYTES_MAX:
                selected.append(trait)
    return tuple(selected[:TRAITS_MAX])


def describe_differences(local: Sequence[Trait], remote: Sequence[Trait]) -> str:
    """Describe how a peer's untrusted traits differ from the local ones, or return ""."""
    here = {(trait.layer, trait.name): trait.value for trait in local}
    there = {(trait.layer, trait.name): trait.value for trait in remote}
    differences = list(_different_settings(here, there))
    return ", and ".join(differences[:DIFFERENCES_SHOWN])


def _kind(trait: Trait) -> tuple[str, ...]:
    return re.sub("[0-9]+", "0", trait.layer), trait.name, trait.value


def _layer_text(layer: str) -> str:
    return f"layer '{layer}'" if layer else "the model"


def _different_settings(here: _Values, there: _Values) -> Iterator[str]:
    """Yield each difference once, for the first layer that has it."""
    seen = set()
    for (layer, name), value in here.items():
        remote = there.get((layer, name), value)
        if (name, value, remote) in seen:
            continue
        if value.partition(REMARK)[0] != remote.partition(REMARK)[0]:
            seen.add((name, value, remote))
            values = f"{quote(value)} here and {quote(remote)} there"
            yield f"the {name} of {_layer_text(layer)} is {values}"
