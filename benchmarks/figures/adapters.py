"""Builds the table in adapters.md: loss and bytes of three members tuning a distilgpt2 adapter.

Needs transformers, peft and the film reviews `text/rt-polarity.*` in P2PNODE_DATA. Run from the
repository's root:

    python benchmarks/figures/adapters.py 0:1000 1:200 2:200

Each argument is seed:steps, or seed:steps:way,way to select from WAYS. Results are added to
adapters.json and printed as a table. Updates and round lengths come from the product's code. There
is no network, and all members are equally fast.
"""

from __future__ import annotations

import copy
import json
import os
import random
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import patch

import peft
import torch
import transformers
from torch import Tensor, nn

from p2pnode.protocols.ledger.messages import BATCH_OVERHEAD_BYTES
from p2pnode.protocols.sparse.model import SparseModel
from p2pnode.protocols.sparse.pace import steps_for_entries
from p2pnode.protocols.wire.identity import PeerId, log_id

# layers without an adapter
BASE = "distilbert/distilgpt2"
LOWER = 4
# a batch and the held-out text are counted in blocks of TOKENS
MEMBERS = 3
BATCH = 2
TOKENS = 32
HELD_OUT = 96
MARKS = (50, 200, 1000)
AVERAGE_STEPS = 10
RATE = 2e-3
VOCABULARY = 4096  # the most frequent tokens: only these are predicted
# Each has the fraction of values that a member publishes.
WAYS = {"alone": 0, "models": 0, "1/64": 1 / 2, "1/4 half": 1 / 2, "1/4 third": 1 / 3}
RESULTS = Path(__file__).with_suffix(".json")
CACHE = Path(tempfile.gettempdir()) / "p2pnode-adapters.pt"


@torch.no_grad()
def prepare(base: Any) -> tuple[Tensor, Tensor, Tensor]:
    """Return the lower layers' outputs for all blocks, the targets, and the vocabulary.

    A target of -100 marks a rare token.
    """
    files = sorted((Path(os.environ["P2PNODE_DATA"]) / "text").glob("rt-polarity.*"))
    lines = [line for file in files for line in file.read_text("latin-1").splitlines(keepends=True)]
    random.Random(0).shuffle(lines)
    count = HELD_OUT + MEMBERS * BATCH * MARKS[-1]
    ids = torch.tensor(
        transformers.AutoTokenizer.from_pretrained(BASE)("".join(lines)).input_ids[
            : count * TOKENS + 1
        ]
    )
    vocabulary = ids.bincount().argsort(descending=True, stable=True)[:VOCABULARY]
    numbers = torch.full((base.config.vocab_size,), -100).index_put_(
        (vocabulary,), torch.arange(VOCABULARY)
    )
    outputs = [
        nn.Sequential(*base.h[:LOWER])(base.wte(blocks) + base.wpe.weight[:TOKENS])
        for blocks in ids[:-1].view(count, TOKENS).split(32)
    ]
    return torch.cat(outputs), numbers[ids[1:]].view(count, TOKENS), vocabulary


class Member:
    """Copy of the upper layers with its own adapter and optimizer.

    `batches`: a row of block numbers for each step.
    """

    def __init__(self, upper: nn.Module, data: tuple[Tensor, Tensor], batches: Tensor) -> None:
        self.net = copy.deepcopy(
            upper, {id(value): value for value in upper.parameters() if not value.requires_grad}
        )
        self.trained = nn.ParameterList(
            value for value in self.net.parameters() if value.requires_grad
        )
        self.optimizer = torch.optim.Adam(self.trained, RATE, fused=True)
        self.data = data
        self.batches = iter(batches)

    def loss(self, blocks: Tensor) -> Tensor:
        """Return the mean loss of these blocks, in nats per token."""
        with torch.autocast("cpu", torch.bfloat16):
            logits = self.net(self.data[0][blocks])
        return nn.functional.cross_entropy(
            logits.flatten(0, 1).float(), self.data[1][blocks].flatten()
        )

    def learn(self, steps: int) -> None:
        """Take a number of training steps."""
        for _ in range(steps):
            self.optimizer.zero_grad()
            self.loss(next(self.batches)).backward()
            self.optimizer.step()

    @torch.no_grad()
    def held_out(self) -> float:
        """Return the loss of the held-out text."""
        return float(self.loss(torch.arange(HELD_OUT)))


def upper_layers(base: Any, vocabulary: Tensor, seed: int) -> nn.Module:
    """Return the upper layers and the head, with a new adapter in float32."""
    head = nn.Linear(base.config.n_embd, VOCABULARY, bias=False)
    head.weight = nn.Parameter(base.wte.weight[vocabulary])
    torch.manual_seed(seed)
    config = peft.LoraConfig(r=8, target_modules=["c_attn", "c_fc"], fan_in_fan_out=True)
    upper: nn.Module = peft.get_peft_model(
        copy.deepcopy(nn.Sequential(*base.h[LOWER:], base.ln_f, head)), config
    ).eval()
    assert sum(value.numel() for value in upper.parameters() if value.requires_grad) == 110_592
    return upper


def by_models(members: list[Member], marks: list[int]) -> Iterator[tuple[float, int]]:
    """Yield loss and bytes at each mark when members average adapters, at one byte per value."""
    sent = 0
    for step in range(AVERAGE_STEPS, marks[-1] + 1, AVERAGE_STEPS):
        for member in members:
            member.learn(AVERAGE_STEPS)
        for values in zip(*(member.trained for member in members), strict=True):
            mean = torch.stack(values).mean(0).detach()
            sent += mean.numel() * (len(members) > 1)
            for value in values:
                value.data.copy_(mean)
        if step in marks:
            yield members[0].held_out(), sent


def by_entries(members: list[Member], marks: list[int], way: str) -> Iterator[tuple[float, int]]:
    """Yield the shared adapter's loss and a member's bytes at each mark. A mark ends a round."""
    logs = [log_id(PeerId(bytes([index]) * 32), 0) for index in range(MEMBERS)]
    sums = [
        SparseModel(member.trained, log, adapter=way != "1/64")
        for member, log in zip(members, logs, strict=True)
    ]
    code = sums[0].code
    made = 0
    first = 0
    sent = 0
    for mark in marks:
        while made < mark:
            steps = min(mark - made, steps_for_entries(code, MEMBERS, first, code.slices))
            entries = []
            for member, own in zip(members, sums, strict=True):
                member.learn(steps)
                with patch(
                    "p2pnode.protocols.sparse.model.published_share", return_value=WAYS[way]
                ):
                    entries += [
                        own.publish(first + at, MEMBERS, member.optimizer.state)
                        for at in range(code.slices)
                    ]
            for own in sums:
                own.add(*(entry for entry in entries if entry.log != own.log))
            sent += sum(len(code.pack(entry.codes)) + BATCH_OVERHEAD_BYTES for entry in entries)
            made = made + steps
            first = first + code.slices
        assert len({own.digest for own in sums}) == 1
        with sums[0].shown():
            yield members[0].held_out(), sent // MEMBERS


def main() -> None:
    """Make the runs that the arguments name, and print the table."""
    base = (
        transformers.AutoModel.from_pretrained(BASE, activation_function="gelu_pytorch_tanh")
        .bfloat16()
        .eval()
    )
    if not CACHE.exists():
        torch.save(prepare(base), CACHE)
    outputs, targets, vocabulary = torch.load(CACHE, mmap=True)
    results = json.loads(RESULTS.read_text()) if RESULTS.exists() else {}
    for seed, steps, *ways in (argument.split(":") for argument in sys.argv[1:]):
        upper = upper_layers(base, vocabulary, int(seed))
        marks = [mark for mark in MARKS if mark <= int(steps)]
        batches = (HELD_OUT + torch.randperm(len(outputs) - HELD_OUT)).view(MEMBERS, -1, BATCH)
        for way in ways[0].split(",") if ways else WAYS:
            members = [
                Member(upper, (outputs, targets), own)
                for own in batches[: 1 if way == "alone" else MEMBERS]
            ]
            found = by_entries(members, marks, way) if WAYS[way] else by_models(members, marks)
            for mark, (loss, sent) in zip(marks, found, strict=True):
                results.setdefault(way, {}).setdefault(str(mark), {})[seed] = [round(loss, 4), sent]
                print(
                    f"seed {seed}, {way}, {mark} steps: {loss:.4f}, {sent} bytes "
                    f"({time.process_time():.0f} s)",
                    flush=True,
                )
            RESULTS.write_text(json.dumps(results) + "\n")
    for way, by_mark in results.items():
        print(f"| {way} | {' | '.join(cell(runs) for runs in by_mark.values())} |")


def cell(runs: dict[str, list[float]]) -> str:
    """Return mean, standard error and bytes of seeds 0 to 2. Other seeds are for choosing."""
    reported = [run for seed, run in runs.items() if int(seed) < 3]
    if not reported:
        return ""
    losses, sent = zip(*reported, strict=True)
    error = f" ± {statistics.stdev(losses) / len(losses) ** 0.5:.3f}" if len(losses) > 1 else ""
    return f"{statistics.mean(losses):.3f}{error}, {statistics.mean(sent) / 1000:,.0f} kB"


if __name__ == "__main__":
    main()
