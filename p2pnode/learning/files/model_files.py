"""Export a model as safetensors, and copy its tensors in and out."""

import json
from collections import defaultdict
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from pathlib import Path

from torch import nn

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.learning.files.packing import tensor_entries
from p2pnode.protocols.encoding.streamed import Source, copy_into, sources_of
from p2pnode.protocols.encoding.tensors import Model, State, named_tensors, parameters_of, state_of
from p2pnode.storage.exports import PARTIAL_KEY, WRAPPED_KEY
from p2pnode.storage.safetensors import TIED, write_tensors


@dataclass(frozen=True, slots=True, kw_only=True)
class ModelLayout:
    """What it takes to load a file into a model.

    Attributes:
        names: Those of its `state_dict`, without the prefixes of wrappers.
        ties: The groups of names that stand for one parameter.
        is_wrapped: True if a wrapper, such as `torch.compile`, adds such a prefix.
    """

    names: frozenset[str]
    ties: tuple[tuple[str, ...], ...]
    is_wrapped: bool

    @staticmethod
    def of(model: nn.Module) -> ModelLayout:
        """Return the layout that a model has now."""
        parameters = parameters_of(model)
        groups = defaultdict[int, list[str]](list)
        for name, value in parameters.items():
            groups[id(value)].append(name)
        keys = type(model).state_dict(model).keys()
        extra_state = (key for key in keys if key.endswith("_extra_state"))
        return ModelLayout(
            names=frozenset([*dict(named_tensors(model)), *extra_state]),
            ties=tuple(tuple(names) for names in groups.values() if len(names) > 1),
            is_wrapped=not keys >= parameters.keys(),
        )

    def describe_file(self, saved: Collection[str]) -> dict[str, str]:
        """Return the metadata of a file with these tensors; see `storage.exports`."""
        aliases = {
            alias: name
            for names in self.ties
            for name in names
            for alias in names
            if name in saved and alias not in saved
        }
        metadata = {TIED: json.dumps(aliases)} if aliases else {}
        if self.names - {*saved, *aliases}:
            metadata[PARTIAL_KEY] = "yes"
        if self.is_wrapped:
            metadata[WRAPPED_KEY] = "yes"
        return metadata


def save_model(model: nn.Module, path: Path, metadata: dict[str, str]) -> None:
    """Atomically write `model`, except for its frozen parameters. Raises ConfigError."""
    frozen = {name for name, value in parameters_of(model).items() if not value.requires_grad}
    state = {name: value for name, value in named_tensors(model) if name not in frozen}
    write_model(state, path, metadata | ModelLayout.of(model).describe_file(state))


def write_model(state: Mapping[str, Source], path: Path, metadata: dict[str, str]) -> None:
    """Atomically write tensors as safetensors, tied ones under all names. Raises ConfigError."""
    aliases = json.loads(metadata.get(TIED, "{}"))
    state = {**state, **{alias: state[name] for alias, name in aliases.items()}}
    try:
        write_tensors(path, tensor_entries(state), metadata)
    except OSError as error:
        raise ConfigError(
            f"the model can't be written to {path}: {error}",
            "choose a writable path",
            code=ErrorCode.UNWRITABLE_FILE,
            subject=str(path),
        ) from None


def copy_trained_state(model: nn.Module) -> State:
    """Copy all tensors of `model` except for its frozen parameters."""
    frozen = {name for name, value in parameters_of(model).items() if not value.requires_grad}
    return {name: value.clone() for name, value in state_of(model).items() if name not in frozen}


def load_state(model: nn.Module, state: Model) -> None:
    """Copy `state` into the live tensors of `model`."""
    sources = sources_of(state)
    for name, live in state_of(model, state).items():
        copy_into(live, sources[name])
