"""The buffers that are sent with a swarm's initial weights.

A random projection, a codebook or a permutation determines what a model computes, so all members
start with the creator's. After that, only running statistics are shared. Of a large buffer, and
of one that `state_dict` omits, only a sample is sent, so that a difference can be reported.

A buffer may be derived from local data, and it can't be distinguished from a random one. So the
file of a differentially private node has only the names of its buffers.
"""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import torch
from torch import Tensor, nn

from p2pnode.errors import ConfigError, with_hints
from p2pnode.learning.files.checkpoint_file import CheckpointFile
from p2pnode.protocols.encoding.frozen import sample_of
from p2pnode.protocols.encoding.tensors import (
    FLOATS,
    Schema,
    State,
    buffers_of,
    is_running_statistic,
    list_names,
    named_tensors,
)
from p2pnode.storage.directory import INITIAL_WEIGHTS_FILE

# The total size of the buffers that are sent, smallest first. Larger ones are nearly always masks
# and tables that every member computes alike, and are only compared.
BUFFER_BYTES_MAX = 16 << 20
# Computed tables differ in their last bits between CPUs, relative to their largest value.
ROUNDING_TOLERANCE = 1e-4

# Prefixes of the tensors in the file of the initial weights.
_WHOLE = "buffer."
_SAMPLE = "sample."
_WITHHELD = "withheld."


@dataclass(frozen=True, slots=True, kw_only=True)
class SwarmBuffers:
    """The buffers in a swarm's initial weights, compared with a member's own.

    Attributes:
        replacements: The swarm's values of the buffers in which the member differs.
        mismatched: Buffers that differ too, but were not sent whole, or are unusable.
        withheld: Buffers that a differentially private node has left out.
    """

    replacements: State = field(default_factory=dict)
    mismatched: tuple[str, ...] = ()
    withheld: tuple[str, ...] = ()

    def notices(self) -> list[str]:
        """Return what the user must know, once the replacements have been loaded."""
        notices = []
        # Running statistics belong to the weights, whose replacement is reported.
        replaced = [name for name in self.replacements if not is_running_statistic(name)]
        withheld = [name for name in self.withheld if not is_running_statistic(name)]
        if replaced:
            notices.append(
                with_hints(
                    f"replaced your buffers with the swarm's: {list_names(replaced)}",
                    "to keep one that describes your own data, pass a function as share that "
                    "rejects its name",
                )
            )
        if self.mismatched:
            notices.append(
                with_hints(
                    "these buffers differ from the swarm's, and could not be replaced: "
                    f"{list_names(self.mismatched)}",
                    "build them identically on all members, for example from the same seed",
                )
            )
        if withheld:
            notices.append(
                with_hints(
                    "a differentially private node sends no buffers, so these keep their local "
                    f"values: {list_names(withheld)}",
                    "if they are random, draw them from the same seed on all members",
                )
            )
        return notices


@dataclass(frozen=True, slots=True)
class InitialBuffers:
    """The buffers of a model that are sent with the initial weights.

    Attributes:
        model: The model.
        names: The result of `shared_buffer_names`.
        is_private: Whether peers must learn nothing about this node's values.
    """

    model: nn.Module
    names: frozenset[str] = frozenset()
    is_private: bool = False

    def file_tensors(self) -> State:
        """Return the tensors to add to the file of the initial weights. They are not copies."""
        tensors = State()
        total_bytes = 0
        persistent = {name for name, _ in named_tensors(self.model)} if self.names else set()
        for name, value in sorted(self._live().items(), key=lambda item: item[1].numel()):
            if self.is_private:
                if name in persistent:
                    tensors[_WITHHELD + name] = torch.zeros(1, device="cpu")
                continue
            # As in float32, so that members of all precisions send the same buffers.
            size = value.numel() * (4 if value.dtype in FLOATS else value.element_size())
            if name in persistent and total_bytes + size <= BUFFER_BYTES_MAX:
                total_bytes += size
                tensors[_WHOLE + name] = value
            else:
                tensors[_sample_name(name, value)] = sample_of(value)
        return tensors

    def compare(self, directory: Path, schema: Schema) -> SwarmBuffers:
        """Compare the model's buffers with those of the initial weights in `directory`."""
        with suppress(ConfigError):  # The disk may have been too full for the file.
            file = CheckpointFile(directory / INITIAL_WEIGHTS_FILE)
            if file.fits(schema, "model"):
                return self._compare(file)
        return SwarmBuffers()

    def _compare(self, file: CheckpointFile) -> SwarmBuffers:
        """`file` is untrusted."""
        replacements = State()
        mismatched = []
        withheld = []
        for name, own in self._live().items():
            if _WHOLE + name in file.names:
                value = file.tensor(_WHOLE + name)
                if not _is_usable(value, own) or (
                    _is_expanded(own) and not _is_close(value, own.cpu())
                ):
                    mismatched.append(name)
                    continue
                if not _is_close(value, own.cpu()):
                    replacements[name] = value
            elif _sample_name(name, own) in file.names:
                value = file.tensor(_sample_name(name, own))
                sample = sample_of(own)
                if not (_is_usable(value, sample) and _is_close(value, sample)):
                    mismatched.append(name)
            elif _WITHHELD + name in file.names:
                withheld.append(name)
        return SwarmBuffers(
            replacements=replacements,
            mismatched=tuple(mismatched),
            withheld=tuple(withheld),
        )

    def _live(self) -> State:
        buffers = buffers_of(self.model)
        return {name: buffers[name].detach() for name in sorted(self.names & buffers.keys())}


def copied_weights(sources: Mapping[str, str], weights: Mapping[str, Tensor]) -> State:
    """Return the values of the frozen copies (`find_copies`) of a model with `weights`."""
    return {name: weights[source] for name, source in sources.items() if source in weights}


def _sample_name(name: str, value: Tensor) -> str:
    """Includes the shape, because caches of different lengths can't be compared."""
    return f"{_SAMPLE}{name}.{'x'.join(map(str, value.shape))}"


def _is_usable(value: Tensor, own: Tensor) -> bool:
    if value.shape != own.shape:
        return False
    if own.dtype not in FLOATS:
        return value.dtype == own.dtype
    # A mask may hold infinities.
    return value.dtype in FLOATS and bool(value.isfinite().all() or not own.isfinite().all())


def _is_expanded(value: Tensor) -> bool:
    """Return True if elements share their memory, so that torch refuses to overwrite them."""
    return any(
        size > 1 and not step for size, step in zip(value.shape, value.stride(), strict=True)
    )


def _is_close(value: Tensor, own: Tensor) -> bool:
    """Return True if two tensors differ by no more than rounding in the lower precision."""
    if own.dtype not in FLOATS:
        return torch.equal(value, own)
    precision = max(torch.finfo(value.dtype).eps, torch.finfo(own.dtype).eps)
    magnitudes = own.float().abs().nan_to_num(0.0, 0.0)
    scale = float(magnitudes.max()) if own.numel() else 0.0
    return torch.allclose(
        value.float(), own.float(), rtol=precision, atol=ROUNDING_TOLERANCE * scale, equal_nan=True
    )
