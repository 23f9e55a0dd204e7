"""Compares a full fine-tune of distilgpt2 by two real members with one member alone.

    python -m benchmarks fine_tune alone --seed 1
    python -m benchmarks fine_tune pair --seed 1
    python -m benchmarks fine_tune report

Each member trains on its own half of Tiny Shakespeare, with default settings and without
`evaluate`. The lone member takes exactly the steps of the pair's first member. The result is the
held-out loss of the model that `Swarm.close` leaves, in nats per token. Each run appends a line to
the results, and the last line of a repeated run counts. Needs transformers. Linux only.
"""

from __future__ import annotations

import argparse
import json
import math
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path
from statistics import mean, stdev

import psutil
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from benchmarks import RESULTS, ROOT, store
from benchmarks.learning.scaling.data import SHAKESPEARE_SHA256, SHAKESPEARE_URL
from benchmarks.resources import size
from benchmarks.resources.size import MB, MEMBERS, Figures
from p2pnode.tasks.downloads import fetch_file

RESULTS_FILE = RESULTS / "fine_tune.jsonl"
MODEL = "distilbert/distilgpt2"
TINY = "tiny"  # A random GPT-2 on bytes, for testing this program.
# These are small, so that a run takes two to three minutes of CPU time per member.
STEPS = 120
CONTEXT = 24  # Tokens per sample.
BATCH_SIZE = 2
HELD_OUT_SAMPLES = 64
EVALUATION_BATCH = 8
# It falls linearly to zero. Alone, after 40 steps on seed 0, the loss was 4.86 with half this rate,
# 4.78 with this rate, and 4.77 with twice this rate. Longer runs favor the lower of equal rates.
RATE = 1e-4
PASSAGE_SAMPLES = 10  # The text is dealt to the members in passages of this many samples.
RESERVE_GB = 1.0
SETTING_KEYS = ("model", "text", "steps", "rate")  # Only runs that share these are compared.


def load_model(name: str) -> tuple[nn.Module, Callable[[str], list[int]]]:
    """Return a language model and its tokenizer."""
    from transformers import AutoModelForCausalLM, AutoTokenizer, GPT2Config
    from transformers.utils.logging import disable_progress_bar

    disable_progress_bar()
    if name == TINY:
        torch.manual_seed(0)
        config = GPT2Config(
            vocab_size=256, n_embd=32, n_layer=1, n_head=2, bos_token_id=0, eos_token_id=0
        )
        return AutoModelForCausalLM.from_config(config), lambda text: list(text.encode())
    tokenizer = AutoTokenizer.from_pretrained(name, model_max_length=sys.maxsize)
    return AutoModelForCausalLM.from_pretrained(name), tokenizer.encode


def read_text(path: str | None) -> str:
    if path is not None:
        return Path(path).read_text("utf-8")
    name = "text/tinyshakespeare.txt"
    return fetch_file(name, SHAKESPEARE_URL, SHAKESPEARE_SHA256, gzipped=False).decode()


def split_samples(tokens: list[int], member: int) -> tuple[Tensor, Tensor]:
    """Return a member's training samples, and held-out samples from the text's last tenth.

    Both have the shape (samples, `CONTEXT` + 1). No two samples overlap.
    """
    samples = torch.tensor(tokens).unfold(0, CONTEXT + 1, CONTEXT + 1)
    end = len(samples) * 9 // 10
    owners = torch.arange(end) // PASSAGE_SAMPLES % len(MEMBERS)
    stride = max(1, (len(samples) - end) // HELD_OUT_SAMPLES)
    return samples[:end][owners == member], samples[end::stride][:HELD_OUT_SAMPLES]


class FineTune:
    """One member's model, data and training loop."""

    def __init__(self, args: argparse.Namespace, member: int) -> None:
        torch.set_num_threads(1)
        self.model, tokenize = load_model(args.model)
        self._training, self._held_out = split_samples(tokenize(read_text(args.text)), member)
        self._steps = args.steps
        self._rate = args.rate
        self._seed = len(MEMBERS) * args.seed + member

    def train(self, after_step: Callable[[float], object]) -> None:
        """Take all steps, and call `after_step` with the loss of each."""
        torch.manual_seed(self._seed)
        optimizer = torch.optim.AdamW(self.model.parameters(), lr=self._rate, fused=True)
        schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda at: 1 - at / self._steps)
        order = torch.randperm(len(self._training))
        self.model.train()
        for positions in torch.arange(self._steps * BATCH_SIZE).split(BATCH_SIZE):
            loss = self._loss(self._training[order[positions % len(order)]])
            loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            schedule.step()
            after_step(loss.item())

    @torch.no_grad()
    def held_out_loss(self) -> float:
        self.model.eval()
        batches = self._held_out.split(EVALUATION_BATCH)
        return sum(len(batch) * float(self._loss(batch)) for batch in batches) / len(self._held_out)

    def final_figures(self) -> Figures:
        return {
            "peak memory: MB": size.peak_memory(psutil.Process()) / MB,
            "held-out loss": self.held_out_loss(),
            "loop's process: s": time.process_time(),
        }

    def _loss(self, samples: Tensor) -> Tensor:
        logits = self.model(input_ids=samples[:, :-1], use_cache=False).logits
        return cross_entropy(logits.flatten(0, 1), samples[:, 1:].flatten())


def run_alone(args: argparse.Namespace) -> Figures:
    tune = FineTune(args, member=0)
    if args.steps:
        tune.train(lambda _: None)
    return tune.final_figures()


def run_member(args: argparse.Namespace, name: str, directory: Path) -> None:
    tune = FineTune(args, MEMBERS.index(name))
    with size.join_pair(tune.model, name, directory) as swarm:
        size.start_together(name, directory)
        meter = size.Meter(swarm)
        cpu_s = time.thread_time()
        tune.train(meter.step)
        training_s = time.thread_time() - cpu_s - meter.paused_s
        meter.watch.stop()
        figures = meter.figures(training_s)
        started = time.monotonic()
        outcome = swarm.close()
    figures |= {"close: wall s": time.monotonic() - started, "close: outcome": outcome.reason.name}
    size.write_atomically(directory / f"{name}.json", json.dumps(tune.final_figures() | figures))


def run_pair(args: argparse.Namespace) -> list[Figures]:
    """Return both members' figures, or exit with the reason for their failure."""
    arguments = ["-m", "benchmarks.learning.fine_tune", "pair", f"--seed={args.seed}"]
    arguments += [f"--{key}={value}" for key, value in setting_of(args).items() if value]
    with tempfile.TemporaryDirectory() as name:
        members, failure = size.run_pair(arguments, Path(name), source=ROOT, reserve_gb=RESERVE_GB)
    if failure is not None:
        size.print_figures(members)
        sys.exit(f"stopped early: {failure}")
    return members


def setting_of(args: argparse.Namespace) -> Figures:
    return {key: getattr(args, key) for key in SETTING_KEYS}


def report(results: list[Figures], setting: Figures) -> str:
    """Return a Markdown table of the seeds for which both runs have been made with `setting`.

    A pair's figures are the means of its two members.
    """
    runs: dict[int, dict[str, list[Figures]]] = defaultdict(dict)
    for result in results:
        if all(result[key] == value for key, value in setting.items()):
            runs[result["seed"]][result["method"]] = result["members"]
    rows = {
        seed: _compare(methods["alone"][0], methods["pair"])
        for seed, methods in sorted(runs.items())
        if methods.keys() == {"alone", "pair"}
    }
    if not rows:
        return f"no seed has been run both alone and as a pair with {setting}"
    columns = list(next(iter(rows.values())))
    table = [["seed", *columns], ["---"] * (1 + len(columns))]
    table += [[str(seed), *(f"{row[key]:.4g}" for key in columns)] for seed, row in rows.items()]
    if len(rows) > 1:
        means = [_mean_and_error([row[key] for row in rows.values()]) for key in columns]
        table.append(["mean ± standard error", *means])
    return "\n".join(f"| {' | '.join(cells)} |" for cells in table)


def _compare(alone: Figures, members: list[Figures]) -> dict[str, float]:
    def pair(key: str) -> float:
        return mean(figures[key] for figures in members)

    return {
        "loss alone": alone["held-out loss"],
        "loss of the pair": pair("held-out loss"),
        "difference": pair("held-out loss") - alone["held-out loss"],
        "rounds": pair("rounds"),
        "sent during the steps, MB": pair("sent: MB"),
        "peak alone, MB": alone["peak memory: MB"],
        "peak of a member, MB": pair("peak memory: MB"),
        "peak of its node, MB": pair("node's peak memory: MB"),
    }


def _mean_and_error(values: list[float]) -> str:
    return f"{mean(values):.4g} ± {stdev(values) / math.sqrt(len(values)):.2g}"


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("command", choices=("alone", "pair", "report"))
    parser.add_argument("--seed", type=int, default=1, help="sets the batches and the dropout")
    parser.add_argument("--model", default=MODEL, help=f"a name on the Hub, or '{TINY}'")
    parser.add_argument("--text", type=lambda path: str(Path(path).resolve()), help="a text file")
    parser.add_argument("--steps", type=int, default=STEPS, help="0 evaluates the pretrained model")
    parser.add_argument("--rate", type=float, default=RATE, help="the initial learning rate")
    parser.add_argument("--results", type=Path, default=RESULTS_FILE)
    parser.add_argument("--member", nargs=2, help=argparse.SUPPRESS)
    args = parser.parse_args(arguments)
    if args.command == "pair" and args.steps < 1:
        parser.error("a pair needs at least one step")
    if args.member:
        run_member(args, args.member[0], Path(args.member[1]))
    elif args.command == "report":
        print(report(store.read(args.results), setting_of(args)))
    else:
        run = {"method": args.command, "seed": args.seed} | setting_of(args)
        members = [run_alone(args)] if args.command == "alone" else run_pair(args)
        store.add(args.results, run | {"members": members}, case=("method", *SETTING_KEYS))
        size.print_figures(members)


if __name__ == "__main__":
    main()
