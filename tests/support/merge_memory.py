"""Print the growth of resident memory (MiB) during one merge, with a line for each rule.

    python -m tests.support.merge_memory RULE...

RULE is a rule's name, or `Stacked`: the control, which loads everything before it averages.
Received models are generated tensor by tensor, as if read from disk. Linux only (/proc), since
torch's memory is not Python's. Each rule has a fork of its own.
"""

import os
import re
import sys
from collections.abc import Iterator, Mapping
from pathlib import Path

import torch
from torch import Tensor

from p2pnode.protocols.encoding.tensors import Role, Schema, TensorSpec
from p2pnode.protocols.merging import rule_named

TENSORS = 8
TENSOR_MIB = 8
RECEIVED = 4


class Lazy(Mapping[str, Tensor]):
    """A model whose tensors, of `numel` elements each, are created on access."""

    def __init__(self, numel: int) -> None:
        self.numel = numel

    def __getitem__(self, name: str) -> Tensor:
        return torch.linspace(-1, 1, self.numel)

    def __iter__(self) -> Iterator[str]:
        return (f"t{i}" for i in range(TENSORS))

    def __len__(self) -> int:
        return TENSORS


def resident(field: str) -> float:
    """VmRSS or VmHWM (its peak) of this process in MiB."""
    found = re.search(rf"{field}:\s+(\d+) kB", Path("/proc/self/status").read_text())
    assert found, f"no {field} in /proc/self/status"
    return int(found[1]) / 1024


def merge(rule: str, own: Mapping[str, Tensor], numel: int) -> Mapping[str, Tensor]:
    received = [(1.0, Lazy(numel)) for _ in range(RECEIVED)]
    if rule == "Stacked":
        models = [own, *(dict(model) for _, model in received)]
        return {name: torch.stack([model[name] for model in models]).mean(0) for name in own}
    schema = Schema(tuple(TensorSpec(name, (numel,), torch.float32, Role.WEIGHT) for name in own))
    return rule_named(rule).merge(schema, own, 1.0, received)


def risen(rule: str) -> float:
    # torch's code is paged in when it first runs, and then counts as resident memory.
    merge(rule, dict(Lazy(1 << 15)), 1 << 15)
    large = TENSOR_MIB << 18
    own = dict(Lazy(large))
    before = resident("VmRSS")
    merged = merge(rule, own, large)
    assert merged
    return resident("VmHWM") - before


if __name__ == "__main__":
    torch.set_num_threads(1)
    for name in sys.argv[1:]:
        if not (child := os.fork()):
            print(name, risen(name), flush=True)
            os._exit(0)
        os.waitpid(child, 0)
