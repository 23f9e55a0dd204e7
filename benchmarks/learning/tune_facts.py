"""Does the shared adapter of `p2pnode tune` know what every member has taught it?

    python -m benchmarks tune_facts run alone pooled together in-turn fast four --seeds 1 2 3
    python -m benchmarks tune_facts run prose-alone prose-pooled prose-together --seeds 1 2 3
    python -m benchmarks tune_facts run alike-alone alike-pooled alike-together --seeds 1 2 3
    python -m benchmarks tune_facts run in-turn --model HuggingFaceTB/SmolLM2-135M-Instruct
    python -m benchmarks tune_facts table

Runs the real command with default flags over loopback, until it reports that it is safe to quit.
Each member teaches the prices of 25 made-up products in six phrasings, and the shared adapter is
asked for them in two other phrasings. For prose, Ann has film reviews and Bob has Shakespeare, from
`$P2PNODE_DATA/text`; the result is the loss on further texts of each kind. In the `alike`
schedules, both have film reviews.

Each run is appended to `tune_facts.jsonl`, and runs that are already there are skipped. The default
model is the first block of distilgpt2 with its 6,000 most frequent tokens.
"""

from __future__ import annotations

import argparse
import importlib
import json
import multiprocessing
import os
import random
import runpy
import signal
import tempfile
from collections import defaultdict
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean, stdev
from typing import Any

from benchmarks.learning.train_runner import ForkedCommand, wait_until

from benchmarks import RESULTS, ROOT, store
from p2pnode.monitoring.client import fetch_status
from p2pnode.storage.directory import REHEARSAL_FILE
from p2pnode.storage.runs import read_runs

RESULTS_FILE = RESULTS / "tune_facts.jsonl"
CUT_MODEL = "cut-distilgpt2"
CUT_MODEL_SCRIPT = ROOT / "examples" / "tutorials" / "make_small_model.py"

NAMES = ("ann", "bob", "cat", "dan")
FACTS = 25
SYLLABLES = "ba do fi gu ka lo mi nu po ra se ti vo zu ber dan fel gor lin mar nik pol sun tor"
TAUGHT = (
    "Price of {}?",
    "How much is {}?",
    "What does {} cost?",
    "{} costs what?",
    "Cost of {}?",
    "What is {} worth?",
)
UNSEEN = ("How much does {} cost?", "The price for {}?")
TEXTS = 200  # Of each member. As many again are for the test.

Row = dict[str, str]


@dataclass(frozen=True, slots=True, kw_only=True)
class Schedule:
    """Who trains when.

    Attributes:
        members: How many members' data is tested.
        trainers: How many of them run the command. By default, all do.
        is_pooled: The first member has everybody's data.
        is_in_turn: Each member starts when the earlier ones are done.
        has_slow_member: The second member's process runs only a third of the time.
        is_prose: The members have texts instead of facts.
        is_alike: Those texts are of the same kind.
    """

    members: int = 2
    trainers: int | None = None
    is_pooled: bool = False
    is_in_turn: bool = False
    has_slow_member: bool = False
    is_prose: bool = False
    is_alike: bool = False


SCHEDULES = {
    "alone": Schedule(trainers=1),
    "pooled": Schedule(trainers=1, is_pooled=True),
    "together": Schedule(),
    "in-turn": Schedule(is_in_turn=True),
    "fast": Schedule(has_slow_member=True),
    "four": Schedule(members=4),
    "four-in-turn": Schedule(members=4, is_in_turn=True),
    "prose-alone": Schedule(trainers=1, is_prose=True),
    "prose-pooled": Schedule(trainers=1, is_pooled=True, is_prose=True),
    "prose-together": Schedule(is_prose=True),
    "prose-in-turn": Schedule(is_in_turn=True, is_prose=True),
    "alike-alone": Schedule(trainers=1, is_prose=True, is_alike=True),
    "alike-pooled": Schedule(trainers=1, is_pooled=True, is_prose=True, is_alike=True),
    "alike-together": Schedule(is_prose=True, is_alike=True),
}


# Data and model


def make_facts(seed: int, members: int) -> list[tuple[list[Row], list[Row]]]:
    """Return each member's training and test examples. No product belongs to two members."""
    generator = random.Random(seed)
    syllables = SYLLABLES.split()
    products = [first + second for first in syllables for second in syllables if first != second]
    chosen = generator.sample(products, FACTS * len(NAMES))
    prices = [(product, str(generator.randrange(10, 100))) for product in chosen]

    def rows(member: int, phrasings: Sequence[str]) -> list[Row]:
        return [
            {"prompt": phrasing.format(product), "completion": price}
            for product, price in prices[member :: len(NAMES)]
            for phrasing in phrasings
        ]

    return [(rows(member, TAUGHT), rows(member, UNSEEN)) for member in range(members)]


def make_prose(seed: int, *, is_alike: bool) -> list[tuple[list[Row], list[Row]]]:
    """Return the training and test texts of two members."""
    directory = Path(os.environ["P2PNODE_DATA"]) / "text"
    reviews = (directory / "rt-polarity.pos").read_text("latin-1").split("\n")
    speeches = (directory / "tinyshakespeare.txt").read_text().split("\n\n")
    parts = []
    for texts in (reviews[::2], reviews[1::2]) if is_alike else (reviews, speeches):
        short = sorted({text.strip() for text in texts if 50 < len(text) < 120})
        rows = [{"text": text} for text in random.Random(seed).sample(short, 2 * TEXTS)]
        parts.append((rows[:TEXTS], rows[TEXTS:]))
    return parts


def write_cut_model(directory: Path) -> None:
    """Write the base model of the language model tutorial."""
    runpy.run_path(str(CUT_MODEL_SCRIPT))["write_small_model"](directory)


def score(base: str, adapter: Path, tests: Sequence[list[Row]]) -> list[float]:
    """Return for each test the share of exact answers, or for texts the loss per token."""
    import torch
    from peft import PeftModel
    from transformers import AutoModelForCausalLM, AutoTokenizer

    from p2pnode.recipes.tuning.base_model import PLAIN_CHAT_TEMPLATE

    tokenizer = AutoTokenizer.from_pretrained(base, padding_side="left")
    tokenizer.chat_template = tokenizer.chat_template or PLAIN_CHAT_TEMPLATE
    tokenizer.pad_token = tokenizer.pad_token or tokenizer.eos_token
    model = AutoModelForCausalLM.from_pretrained(base, dtype=torch.float32)
    model = PeftModel.from_pretrained(model, adapter).eval()

    def loss(rows: list[Row]) -> float:
        texts = [
            torch.tensor([tokenizer.encode(row["text"] + tokenizer.eos_token)]) for row in rows
        ]
        total = sum(float(model(ids, labels=ids).loss) * (ids.numel() - 1) for ids in texts)
        return total / sum(ids.numel() - 1 for ids in texts)

    def accuracy(rows: list[Row]) -> float:
        chats = [[{"role": "user", "content": row["prompt"]}] for row in rows]
        prompts = tokenizer.apply_chat_template(chats, add_generation_prompt=True, tokenize=False)
        inputs = tokenizer(prompts, add_special_tokens=False, padding=True, return_tensors="pt")
        tokens = model.generate(
            **inputs, max_new_tokens=4, do_sample=False, pad_token_id=tokenizer.pad_token_id
        )
        new_tokens = tokens[:, inputs["input_ids"].shape[1] :]
        answers = tokenizer.batch_decode(new_tokens, skip_special_tokens=True)
        pairs = zip(answers, rows, strict=True)
        return sum(answer.strip() == row["completion"] for answer, row in pairs) / len(rows)

    with torch.no_grad():
        return [round(loss(rows) if "text" in rows[0] else accuracy(rows), 4) for rows in tests]


# Running the command


class Member(ForkedCommand):
    """One `p2pnode tune` on these examples."""

    def __init__(self, source: str, rows: list[Row], directory: Path, name: str) -> None:
        self.out = directory / f"{name}-tuned"
        (directory / f"{name}.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
        super().__init__(["tune", source, f"{name}.jsonl", "--yes"], directory, name)


def _is_safe_to_quit(members: Sequence[Member]) -> bool:
    if not all([member.find_line("staying") for member in members]):  # noqa: C419 - checks each
        return False
    outputs = [member.log.read_text() for member in members]
    if any(text.rfind("safe to quit") <= text.rfind("keep this running") for text in outputs):
        return False
    statuses = [fetch_status(member.out / "node") for member in members]
    ledgers = {status.ledger_digest for status in statuses}
    files = {(member.out / "shared/adapter_model.safetensors").read_bytes() for member in members}
    return len(ledgers) == len(files) == 1


def _start_members(
    members: list[Member], schedule: Schedule, base: str, files: list[list[Row]], directory: Path
) -> None:
    source = base
    for name, rows in zip(NAMES, files[: schedule.trainers], strict=False):
        if schedule.is_in_turn and members:
            wait_until(lambda: _is_safe_to_quit(members))
        members.append(member := Member(source, rows, directory, name))
        source = members[0].wait_for_line("p2pnode tune ").split()[2]
        if not schedule.is_in_turn:  # It waits until the others have loaded the model.
            member.wait_for_line("evaluating")
            member.send(signal.SIGSTOP)
    for member in members:
        member.send(signal.SIGCONT)


def run(schedule: Schedule, base: str, seed: int, directory: Path) -> dict[str, Any]:
    """Run a schedule in an empty directory, and return its figures."""
    if schedule.is_prose:
        data = make_prose(seed, is_alike=schedule.is_alike)
    else:
        data = make_facts(seed, schedule.members)
    files = [training for training, _ in data]
    if schedule.is_pooled:
        files = [[row for rows in files for row in rows]]
    started = os.times()
    members: list[Member] = []
    try:
        _start_members(members, schedule, base, files, directory)
        slow = members[1] if schedule.has_slow_member else None
        wait_until(lambda: _is_safe_to_quit(members), slow)
        statuses = [fetch_status(member.out / "node") for member in members]
    finally:
        for member in members:
            member.send(signal.SIGCONT)
            member.send(signal.SIGINT)
        for member in members:
            member.process.join()
    ended = os.times()
    runs = [read_runs(member.out / "node")[-1] for member in members]
    rehearsals = [json.loads((run.directory / REHEARSAL_FILE).read_text()) for run in runs]
    # In a process of its own, because torch's threads would not survive the next fork.
    with multiprocessing.get_context("fork").Pool(1) as pool:
        scores = pool.apply(score, (base, members[0].out / "shared", [test for _, test in data]))
    return {
        "scores": scores,
        "steps": [status.steps for status in statuses],
        "rehearsal_steps": [rehearsal["total_steps"] for rehearsal in rehearsals],
        "activities": [status.members[0].activity for status in statuses],
        "bytes_sent": [status.bytes_sent for status in statuses],
        "cpu_s": round(sum(ended[2:4]) - sum(started[2:4])),
        "wall_s": round(ended.elapsed - started.elapsed),
    }


# Results


def table(results: Sequence[dict[str, Any]]) -> str:
    """Return a Markdown table with a row for each run, and a figure for each member."""
    order = list(SCHEDULES)
    rows = defaultdict[str, list[str]](list)
    for result in sorted(
        results, key=lambda result: (order.index(result["schedule"]), result["seed"])
    ):
        form = "{:.3f}" if SCHEDULES[result["schedule"]].is_prose else "{:.0%}"
        cells = [
            f"{result['model']} | {result['schedule']} | {result['seed']}",
            " / ".join(map(form.format, result["scores"])),
            " / ".join(map(str, result["steps"])),
            " / ".join(map(str, result["rehearsal_steps"])),
            " / ".join(f"{sent / 1e6:.1f}" for sent in result["bytes_sent"]),
            str(result["cpu_s"]),
        ]
        rows[result["model"]].append(f"| {' | '.join(cells)} |")
    header = (
        "| model | schedule | seed | correct, or loss | steps | in rehearsal | MB sent | CPU s |"
    )
    return "\n".join([header, "|---" * 8 + "|", *(row for part in rows.values() for row in part)])


def summary(results: Sequence[dict[str, Any]]) -> str:
    """Return a Markdown table of means over seeds, with the standard errors of the scores."""
    groups = defaultdict[tuple[str, str], list[dict[str, Any]]](list)
    for result in sorted(results, key=lambda result: list(SCHEDULES).index(result["schedule"])):
        groups[result["model"], result["schedule"]].append(result)
    lines = [
        "| model | schedule | seeds | % correct, or loss | steps of all | MB sent by all |",
        "|---" * 6 + "|",
    ]
    for (model, schedule), runs in groups.items():
        by_member = zip(*(result["scores"] for result in runs), strict=True)
        is_prose = SCHEDULES[schedule].is_prose
        scores = " / ".join(_format_mean(values, is_prose=is_prose) for values in by_member)
        steps = fmean(sum(result["steps"]) for result in runs)
        megabytes = fmean(sum(result["bytes_sent"]) for result in runs) / 1e6
        lines.append(
            f"| {model} | {schedule} | {len(runs)} | {scores} | {steps:,.0f} | {megabytes:.1f} |"
        )
    return "\n".join(lines)


def _format_mean(values: Sequence[float], *, is_prose: bool) -> str:
    scale, digits = (1, 3) if is_prose else (100, 0)
    mean = f"{scale * fmean(values):.{digits}f}"
    if len(values) == 1:
        return mean
    return f"{mean} ± {scale * stdev(values) / len(values) ** 0.5:.{digits}f}"


def _prepare_base(model: str, directory: Path) -> str:
    for module in ("p2pnode.recipes.tuning.session", "p2pnode.recipes.tuning.base_model"):
        importlib.import_module(module)
    if model != CUT_MODEL:
        return model
    base = directory / CUT_MODEL
    if not (base / "model.safetensors").exists():
        with multiprocessing.get_context("fork").Pool(1) as pool:
            pool.apply(write_cut_model, (base,))
    return str(base)


def main() -> None:
    """Run the missing runs, or print the table."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("action", choices=("run", "table"))
    parser.add_argument("schedules", nargs="*", metavar="SCHEDULE", help=", ".join(SCHEDULES))
    parser.add_argument("--seeds", type=int, nargs="+", default=[1])
    parser.add_argument("--model", default=CUT_MODEL, help="a name on Hugging Face")
    parser.add_argument("--results", type=Path, default=RESULTS_FILE)
    parser.add_argument("--keep", type=Path, help="a directory for the adapters and transcripts")
    options = parser.parse_args()
    if unknown := set(options.schedules) - set(SCHEDULES):
        parser.error(f"unknown schedule {min(unknown)}; choose from {', '.join(SCHEDULES)}")
    if options.action == "table":
        results = store.read(options.results)
        print(summary(results), table(results), sep="\n\n")
        return
    with tempfile.TemporaryDirectory() as temporary:
        root = (options.keep or Path(temporary)).absolute()
        root.mkdir(parents=True, exist_ok=True)
        base = _prepare_base(options.model, root)
        for seed in options.seeds:
            for name in options.schedules or SCHEDULES:
                key = {"model": options.model, "schedule": name, "seed": seed}
                if any(key.items() <= done.items() for done in store.read(options.results)):
                    continue
                directory = Path(tempfile.mkdtemp(prefix=f"{name}-{seed}-", dir=root))
                result = key | run(SCHEDULES[name], base, seed, directory)
                store.add(options.results, result, case=["model", "schedule"])
                print(json.dumps(result), flush=True)


if __name__ == "__main__":
    main()
