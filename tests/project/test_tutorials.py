"""Follows each tutorial with the page's own files and commands, and checks that together wins.

Blocks that activate the virtual environment or install packages are skipped.
"""

import contextlib
import csv
import os
import re
import signal
import subprocess
import sys
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass
from importlib.util import find_spec
from pathlib import Path
from statistics import fmean

import pytest
import torch

from p2pnode.loop.methods.epochs import COPIES_WERE_LOCAL
from tests.support.processes import ROOT, environment
from tests.support.waiting import COME_S, wait_for

pytestmark = [pytest.mark.third_party, pytest.mark.timeout(900)]

BLOCK = re.compile(r"^```(\w+)\n(.*?)^```$", re.DOTALL | re.MULTILINE)
FILE_NAME = re.compile(r"# (\w+\.(?:py|toml))\n")
SETUP = ". .venv/bin/activate"
INVITATION = r"p2pnode1\w+(?=\s)"
INVITATION_PLACEHOLDER = "p2pnode1…"
ADAPTER_FILE = "adapter/adapter_model.safetensors"
TIMEOUT_S = 3 * COME_S


@dataclass(frozen=True, slots=True)
class Terminal:
    """A shell that runs one block, and the file with its output."""

    shell: subprocess.Popen[bytes]
    log: Path

    def output(self) -> str:
        return self.log.read_text("utf-8", errors="replace")

    def expect(self, pattern: str) -> str:
        """Wait until the output matches, and return the match."""
        wait_for(
            lambda: re.search(pattern, self.output()) or self.shell.poll() is not None,
            f"{pattern!r} in {self.log}",
            timeout_s=TIMEOUT_S,
        )
        match = re.search(pattern, self.output())
        assert match, self.output()
        return match[0]

    def finish(self) -> str:
        """Wait for a successful exit, and return the output."""
        assert self.shell.wait(TIMEOUT_S) == 0, self.output()
        return self.output()

    def stop(self) -> None:
        """Stand in for Ctrl-C. A test run in the background would inherit an ignored SIGINT."""
        if self.shell.poll() is None:
            os.killpg(self.shell.pid, signal.SIGTERM)
        self.shell.wait(TIMEOUT_S)


class Reader:
    """Saves a page's files, and runs its shell blocks in order."""

    def __init__(self, directory: Path, cleanup: contextlib.ExitStack) -> None:
        self.directory = directory
        self.blocks = deque[str]()
        self._cleanup = cleanup

    def open(self, page: str) -> None:
        for language, text in BLOCK.findall((ROOT / "docs/tutorials" / page).read_text("utf-8")):
            if name := FILE_NAME.match(text):
                (self.directory / name[1]).write_text(text, "utf-8")
            elif language == "sh" and not text.startswith(SETUP):
                self.blocks.append(text.strip())

    def start(self, *, invitation: str = "", flags: str = "") -> Terminal:
        """Start the next block in a new terminal."""
        commands = self.blocks.popleft().replace(INVITATION_PLACEHOLDER, invitation)
        log = self.directory.parent / f"{len(self.blocks)}-blocks-left.log"
        env = environment(
            PATH=f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            P2PNODE_LISTEN="/ip4/127.0.0.1/tcp/0",
        )
        with log.open("wb") as output:
            shell = subprocess.Popen(
                ["bash", "-ec", f"{commands} {flags}"],
                cwd=self.directory,
                env=env,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        terminal = Terminal(shell, log)
        self._cleanup.callback(terminal.stop)
        return terminal

    def run(self) -> str:
        """Run the next block to its end, and return its output."""
        return self.start().finish()


@pytest.fixture
def reader(tmp_path: Path) -> Iterator[Reader]:
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    (tmp_path / "tutorial").mkdir()
    with contextlib.ExitStack() as cleanup:
        reader = Reader(tmp_path / "tutorial", cleanup)
        yield reader
    assert not reader.blocks, "the page has commands that the test did not run"


def last_percentage(output: str) -> float:
    return float(re.findall(r"([\d.]+) ?%", output)[-1])


def last_line(output: str) -> str:
    return output.splitlines()[-1]


def correct_answers(output: str) -> int:
    return int(re.findall(r"(\d+) of 30", output)[-1])


def harvest_accuracy(predictions: Path) -> float:
    rows = csv.DictReader(predictions.read_text("utf-8").splitlines())
    return fmean(row["harvest"] == row["predicted harvest"] for row in rows)


def write_tiny_model(directory: Path, texts: list[str]) -> None:
    """Write a random language model with one token for each word of `texts`."""
    from tokenizers import Tokenizer, models, pre_tokenizers, trainers
    from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

    words = Tokenizer(models.WordLevel(unk_token="<unknown>"))
    words.pre_tokenizer = pre_tokenizers.Whitespace()
    trainer = trainers.WordLevelTrainer(special_tokens=["<end>", "<unknown>"])
    words.train_from_iterator(texts, trainer)
    PreTrainedTokenizerFast(tokenizer_object=words, eos_token="<end>").save_pretrained(directory)
    config = LlamaConfig(
        vocab_size=words.get_vocab_size(),
        hidden_size=128,
        intermediate_size=128,
        num_hidden_layers=1,
        num_attention_heads=4,
        eos_token_id=0,
    )
    torch.manual_seed(0)
    model = LlamaForCausalLM(config)
    # LoRA doesn't train the head, whose default weights are too small for confident answers.
    torch.nn.init.normal_(model.lm_head.weight, std=0.2)
    model.save_pretrained(directory)


def test_training_script_learns_the_other_members_digits(reader: Reader) -> None:
    reader.open("training-script.md")
    alone = reader.start()
    ann = reader.start()
    bob = reader.start(invitation=ann.expect(INVITATION))
    assert last_percentage(alone.finish()) < 55
    assert last_percentage(ann.finish()) == last_percentage(bob.finish()) > 70
    assert "warning" not in bob.output()
    assert COPIES_WERE_LOCAL not in bob.output()
    saved = [torch.load(reader.directory / f"{name}-best.pt") for name in ("ann", "bob")]
    torch.testing.assert_close(*saved, rtol=0, atol=0)
    reader.run()


@pytest.mark.skipif(not find_spec("lightgbm"), reason="needs the extra `train`")
def test_table_model_learns_the_other_farms_weather(reader: Reader) -> None:
    reader.open("table.md")
    reader.run()
    north = reader.start()
    south = reader.start(invitation=north.expect(INVITATION))
    assert last_line(north.finish()) == last_line(south.finish())
    reader.run()
    reader.run()
    assert harvest_accuracy(reader.directory / "alone.csv") < 0.8
    assert harvest_accuracy(reader.directory / "together.csv") > 0.9


@pytest.mark.skipif(not find_spec("trl"), reason="needs TRL and PEFT")
def test_language_model_learns_the_other_members_prices(reader: Reader) -> None:
    """A tiny random model and a step limit replace the download and minutes of training."""
    reader.open("language-model.md")
    reader.run()
    download_script = reader.blocks.popleft().split()[-1]
    assert (reader.directory / download_script).is_file()
    texts = [path.read_text("utf-8") for path in sorted(reader.directory.glob("*.jsonl"))]
    write_tiny_model(reader.directory / "small-gpt2", texts)

    flags = "--steps 300"
    reader.start(flags=flags).finish()
    alone = correct_answers(reader.run())
    ann = reader.start(flags=flags)
    bob = reader.start(invitation=ann.expect(INVITATION), flags=flags)
    ann.finish()
    bob.finish()
    assert alone < 19 < correct_answers(reader.run())
    adapters = [reader.directory / name / ADAPTER_FILE for name in ("ann", "bob")]
    assert adapters[0].read_bytes() == adapters[1].read_bytes()


def test_simulated_swarm_beats_training_alone_and_survives_faults(reader: Reader) -> None:
    reader.open("simulation.md")
    reader.run()
    rows = re.findall(r"^(six|alone) +\d+ +[\d.]+ % +([\d.]+) %", reader.run(), re.MULTILINE)
    worst_node = {label: float(accuracy) for label, accuracy in rows}
    assert worst_node["alone"] < 70
    assert worst_node["six"] > 90
    reader.run()  # The exit status is 0 only if all nodes end with the same model.
