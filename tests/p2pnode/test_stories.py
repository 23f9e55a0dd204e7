"""The complete output of six ordinary stories. No other tests check the wording of messages.

After an intended change, run them with UPDATE_STORIES=1, and review the diff.
"""

import asyncio
import os
import re
import time
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from torch import nn

import p2pnode
from p2pnode.loop.link.joining import _notify_once
from tests.support.commands import command
from tests.support.daemons import Daemon
from tests.support.daemons import start_daemon as start_daemon
from tests.support.forked_daemons import ForkedDaemon
from tests.support.waiting import COME_S
from tests.virtual.lab import Lab, Machine, run_lab

STORIES = Path(__file__).parents[1] / "golden" / "stories"
NAMES = ("ann", "bob", "cy")
LABELS = ("healthy", "ill")
EPOCHS = 4
EPOCH_STEPS = 25
STEP_S = 0.5
# What differs from one machine to the next.
PLACEHOLDERS = {
    r"\d{4}-\d\d-\d\d \d\d:\d\d(:\d\d,\d+| UTC)": "<time>",
    r"12D3Koo\w+": "<peer id>",
    r"\b[0-9a-f]{16}\b": "<digest>",
    r"/tcp/\d+|(?<=127.0.0.1):\d+": "<port>",
}
# Whether a daemon logs these lines depends on the speed of the machine.
BY_CHANCE = re.compile(
    r"^(learning|disconnected|cleared)|stalled|not clearly better|no-peers|publishing-held-back"
)


def check_story(name: str, outputs: dict[str, list[str]], directory: Path) -> None:
    sections = (f"--- {title}\n" + "\n".join(lines) + "\n" for title, lines in outputs.items())
    text = "\n".join(sections).replace(f"{directory}/", "")
    for pattern, placeholder in PLACEHOLDERS.items():
        text = re.sub(pattern, placeholder, text)
    path = STORIES / f"{name}.txt"
    if os.environ.get("UPDATE_STORIES") == "1":
        path.write_text(text, "utf-8")
    assert text == path.read_text("utf-8")


def train(
    machine: Machine, *, min_members: int = 2, rate: float = 0.1, labels: Sequence[str] = LABELS
) -> None:
    generator = torch.Generator().manual_seed(machine.index)
    batches = list(torch.randn(EPOCH_STEPS, 32, 4, generator=generator))
    model = nn.Linear(4, 2)
    model.config = SimpleNamespace(id2label=dict(enumerate(labels)))
    optimizer = torch.optim.SGD(model.parameters(), lr=rate)
    arguments = machine.join_arguments
    arguments["config"] |= {"name": NAMES[machine.index]}
    steps = EPOCHS * EPOCH_STEPS
    with p2pnode.join(model, "clinics", steps=steps, min_members=min_members, **arguments) as swarm:
        for _ in range(EPOCHS):
            for inputs in swarm.epoch(batches):
                loss = nn.functional.cross_entropy(model(inputs), (inputs[:, 0] > 0).long())
                optimizer.zero_grad()
                loss.backward()
                optimizer.step()
                time.sleep(STEP_S)
                swarm.step(loss)


async def healthy(lab: Lab) -> None:
    await lab.start(train, members=1)
    await asyncio.sleep(20)
    await lab.start(train, members=1)
    await lab.finish()


async def restart(lab: Lab) -> None:
    _, bob = await lab.start(train, members=2)
    await asyncio.sleep(30)
    bob.kill()
    await asyncio.sleep(40)
    bob.start()
    await lab.finish()


async def absence(lab: Lab) -> None:
    *_, cy = await lab.start(train, members=3)
    await asyncio.sleep(30)
    cy.kill()
    await lab.finish()


async def refusal(lab: Lab) -> None:
    rates = iter((10.0, 0.1))
    await lab.start(train, members=1)
    (bob,) = await lab.start(lambda machine: train(machine, rate=next(rates)), members=1)
    await lab.until(lambda: not bob.latest.is_running)
    await asyncio.sleep(20)
    bob.start()
    await lab.finish()


async def swapped_labels(lab: Lab) -> None:
    labels = iter((LABELS[::-1], LABELS))
    await lab.start(train, members=1)
    (bob,) = await lab.start(lambda machine: train(machine, labels=next(labels)), members=1)
    await lab.until(lambda: not bob.latest.is_running)
    await asyncio.sleep(20)
    bob.start()
    await lab.finish()


@pytest.mark.realtime
@pytest.mark.parametrize("story", [healthy, restart, absence, refusal, swapped_labels])
def test_scripts_print_their_story(story: Callable[[Lab], Awaitable[None]], tmp_path: Path) -> None:
    torch.manual_seed(0)
    _notify_once.cache_clear()  # All scripts share this process.
    lab = run_lab(story, tmp_path)
    outputs = {}
    for machine in lab.machines:
        for number, start in enumerate(machine.starts, 1):
            error = start.error
            ending = [] if error is None else [f"{type(error).__name__}: {error}".rstrip(": ")]
            outputs[f"{NAMES[machine.index]}, start {number}"] = [*start.printed, *ending]
    check_story(story.__name__, outputs, tmp_path)


@pytest.mark.long
def test_a_daemon_logs_its_day(start_daemon: Callable[..., Daemon], tmp_path: Path) -> None:
    """Real processes have no fixed order or figures, so the lines are sorted, and lack figures."""
    ann = start_daemon("ann", ForkedDaemon, name="ann", mode="sparse")
    guest = {"join": [ann.wait_ready()], "shard_index": 1}
    bob = start_daemon("bob", ForkedDaemon, name="bob", mode="sparse", **guest)
    ann.until(lambda status: status["contributors"] and status["steps"] > 100)
    command("finish", "--data-dir", ann.directory)
    assert ann.process.wait(COME_S) == bob.process.wait(COME_S) == 0

    log = ann.log.read_text().replace(f"{tmp_path}/", "")
    log = re.sub(r"\b(?!p2p|ip4)\w*\d[\w.,]*(?<![.,])", "#", log)
    log = log.replace("; # dropped", "")  # A late member's first round may be far too long.
    log = re.sub(r"(connected to|updates from) \S+", r"\1 bob", log)  # Its name may come later.
    records = re.split(r"^([A-Z]+):[\w.#]+:", log, flags=re.MULTILINE)[1:]
    pairs = zip(records[::2], records[1::2], strict=True)
    lines = {f"{level} {text.rstrip()}" for level, text in pairs if not BY_CHANCE.search(text)}
    check_story("daemon", {"ann": sorted(lines)}, tmp_path)
