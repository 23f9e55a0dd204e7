"""Hash a model's frozen parameters, and detect those that a script changes.

Most frozen parameters are a pretrained base. Members compare its digest, and never send, copy or
save it. A target network or an EMA teacher (DQN, BYOL, MoCo, DINO) needs no gradient either, but it
starts as a copy of trained parameters, and the script changes it.
"""

import math
from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from hashlib import sha256

import numpy as np
import torch
from torch import Tensor, nn

from p2pnode.protocols.encoding.tensors import (
    DIGEST_BYTES,
    FLOATS,
    blocks,
    is_sharded,
    layers_of,
    local_part,
    parameters_of,
    raw_bytes,
    unused_prefixes,
    whole,
)

# Elements of a tensor that are compared to notice a change. A base of 300 tensors then takes about
# a megabyte.
SAMPLE_SIZE = 1024
# An integer parameter of up to this many elements is a seed or a counter, not a quantized weight.
# Keras keeps two integers for each dropout layer.
SEED_SIZE_MAX = 8
# Not int64 and bool, which hold indices and masks that must be equal.
QUANTIZED_INTEGERS = frozenset({torch.uint8, torch.int8, torch.int16, torch.int32})


@dataclass(frozen=True, slots=True, kw_only=True)
class FrozenSummary:
    """What members compare of one frozen parameter.

    Attributes:
        source: The trained parameter that it is a copy of. Its values then don't count, because
            every member takes them from the swarm's initial weights.
        signs: A hash of its shape and signs, or only of its shape if it is quantized.
        magnitude: The sum of its absolute values.
        quantized: A hash of its bytes if it is quantized. The digest does not cover it.
    """

    source: str = ""
    signs: str = ""
    magnitude: float = 0.0
    quantized: str = ""


def frozen_digest(module: nn.Module) -> bytes:
    """Return a 16-byte digest of the frozen parameters, or empty bytes if there are none.

    The digest is the same in any float precision. Rounding changes no sign and hardly changes the
    sum of magnitudes, whereas any training flips some signs of a large model. So it covers names,
    shapes, signs, and that sum to within 2%. Of quantized parameters, it covers only names and
    shapes, because their bytes depend on the precision in which the checkpoint was loaded.

    Buffers are excluded, because computed ones such as positional encodings differ in the last bit
    between CPUs. So are the originals that PEFT keeps of retrained layers: they are unused, and a
    new head is random. Seeds and counters don't count either. If the model is sharded, all of its
    processes must call this.
    """
    return digest_of_summaries(summarize_frozen(module))


def summarize_frozen(module: nn.Module) -> dict[str, FrozenSummary]:
    """Return the parts of `frozen_digest` by name. This is collective for a sharded model."""
    sources = find_copies(module)
    layers = layers_of(module)
    summaries = {}
    for name, value in _frozen_parameters(module).items():
        if name in sources:
            summaries[name] = FrozenSummary(source=sources[name])
        elif shape := _quantized_shape(value, layers.get(name.removesuffix(".weight"))):
            summaries[name] = _summarize_quantized(whole(value), shape)
        else:
            summaries[name] = _summarize(whole(value))
    return summaries


def digest_of_summaries(summaries: Mapping[str, FrozenSummary]) -> bytes:
    """Combine the result of `summarize_frozen` into the `frozen_digest`."""
    if not summaries:
        return b""
    hasher = sha256(b"p2pnode frozen 3")
    for name, summary in summaries.items():
        hasher.update(f"{name} {summary.source} {summary.signs}\n".encode())
    total = sum(summary.magnitude for summary in summaries.values())
    hasher.update(str(round(32 * math.log2(1 + total))).encode())
    return hasher.digest()[:DIGEST_BYTES]


def find_copies(module: nn.Module) -> dict[str, str]:
    """Map each frozen parameter that equals a trained parameter to the name of the latter.

    Zeros and ones are equal by chance, and don't count. This is collective for a sharded model.
    """
    frozen = {
        name: value for name, value in _frozen_parameters(module).items() if _is_plain_float(value)
    }
    shapes = {value.shape for value in frozen.values()}
    parameters = parameters_of(module)
    candidates: dict[tuple[torch.Size, bytes], list[str]] = defaultdict(list)
    for name, value in parameters.items():
        if value.requires_grad and value.shape in shapes and _is_plain_float(value):
            candidates[_sign_pattern(whole(value))].append(name)

    copies = {}
    shapes = {shape for shape, _ in candidates}
    for name, parameter in frozen.items():
        if parameter.shape not in shapes:
            continue
        copy = whole(parameter)
        for source in candidates.get(_sign_pattern(copy), ()):
            if torch.equal(whole(parameters[source]).to(copy), copy) and not _is_constant(copy):
                copies[name] = source
                break
    return copies


def sample_of(value: Tensor) -> Tensor:
    """Return a copy of at most `SAMPLE_SIZE` evenly spaced elements, on the CPU."""
    # An odd stride visits all columns of a matrix whose width is a power of two.
    stride = math.ceil(value.numel() / SAMPLE_SIZE) | 1
    return value.detach().take(torch.arange(0, value.numel(), stride, device=value.device)).cpu()


class FrozenWatch:
    """Notices which frozen parameters a script changes, without a copy of them.

    It compares a sample of their values. A tensor's version counter would miss the usual update
    through `.data`, and would count a `load_state_dict` that changes nothing. Of a sharded model,
    it sees only this process's part.
    """

    def __init__(self, module: nn.Module) -> None:
        self._module = module
        self._changed: set[str] = set()
        frozen = _frozen_parameters(module)
        parameters = parameters_of(module)
        self._samples = {
            name: _local_sample(value)
            for name, value in frozen.items()
            if _is_plain_float(value) and not _is_adapted(name, parameters)
        }

    @property
    def names(self) -> list[str]:
        """The parameters that are watched, in the model's order."""
        return list(self._samples)

    def add(self, names: Iterable[str]) -> None:
        """Count these parameters as changed, because an earlier start has changed them."""
        self._changed |= self._samples.keys() & set(names)

    def changed(self) -> frozenset[str]:
        """Return the names of the parameters that have been found changed, now or earlier."""
        parameters = parameters_of(self._module) if self._samples else {}
        for name, before in self._samples.items():
            if name in self._changed or name not in parameters:
                continue
            now = _local_sample(parameters[name])
            # A cast to another precision does not count as a change.
            if now.shape == before.shape and not torch.equal(now, before.to(now.dtype)):
                self._changed.add(name)
        return frozenset(self._changed)


def _frozen_parameters(module: nn.Module) -> dict[str, nn.Parameter]:
    unused = unused_prefixes(module)
    return {
        name: value
        for name, value in parameters_of(module).items()
        if not value.requires_grad and not name.startswith(unused) and not _is_seed(value)
    }


def _is_seed(value: Tensor) -> bool:
    is_integer = not (value.is_floating_point() or value.is_complex())
    return is_integer and value.numel() <= SEED_SIZE_MAX


def _quantized_shape(value: Tensor, layer: nn.Module | None) -> tuple[int, ...] | None:
    """Return None unless `value` is quantized. `layer` has it as its weight."""
    # bitsandbytes packs four bits into any dtype, even floats. FSDP keeps only the layer's state.
    for owner in (value, layer):
        if shape := getattr(getattr(owner, "quant_state", None), "shape", None):
            return tuple(shape)
    is_float8 = value.is_floating_point() and value.element_size() == 1
    return tuple(value.shape) if is_float8 or value.dtype in QUANTIZED_INTEGERS else None


def _summarize_quantized(value: Tensor, shape: tuple[int, ...]) -> FrozenSummary:
    hasher = sha256()
    for block in blocks(value):
        hasher.update(raw_bytes(block.contiguous().view(torch.uint8)))
    return FrozenSummary(
        signs=sha256(f"quantized {shape}".encode()).digest()[:DIGEST_BYTES].hex(),
        quantized=hasher.digest()[:DIGEST_BYTES].hex(),
    )


def _summarize(value: Tensor) -> FrozenSummary:
    hasher = sha256(str(tuple(value.shape)).encode())
    magnitude = 0.0
    for block in blocks(value):
        if block.is_floating_point() and block.element_size() > 1:
            hasher.update(np.packbits(block.signbit().cpu().numpy()).data)
            magnitude += float(block.float().abs().nan_to_num(0.0, 0.0).sum())
        else:
            hasher.update(raw_bytes(block))
    return FrozenSummary(signs=hasher.digest()[:DIGEST_BYTES].hex(), magnitude=magnitude)


def _is_plain_float(value: Tensor) -> bool:
    """Return False for quantized, packed, sparse and offloaded tensors."""
    is_plain = type(value) in (Tensor, nn.Parameter) or is_sharded(value)
    is_dense = value.layout == torch.strided and not value.is_meta
    return is_plain and is_dense and value.dtype in FLOATS


def _is_adapted(name: str, parameters: Mapping[str, Tensor]) -> bool:
    """Return True for the base of an adapter, which changes while the adapter is merged into it."""
    return "base_layer" in name.split(".") or f"{name.rpartition('.')[0]}.lora_A" in parameters


def _is_constant(value: Tensor) -> bool:
    return not value.numel() or bool((value == value.reshape(-1)[0].round()).all())


def _sign_pattern(value: Tensor) -> tuple[torch.Size, bytes]:
    return value.shape, sample_of(value).signbit().numpy().tobytes()


def _local_sample(value: Tensor) -> Tensor:
    part = local_part(value)
    return sample_of(part).nan_to_num()
