"""The demo's nodes: real daemons as processes, their target, and their display.

Owns these processes, the condition that ends a demo, and its last sentence. Each process has a
group of its own, so that the terminal's Ctrl-C reaches only the demo, which then stops them in
order; each stops when its stdin closes, so that no daemon outlives a demo that was killed. Never
ends a process that it did not start. A figure that a node hasn't reported yet counts as missing,
and is never guessed.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from statistics import fmean
from typing import Any, ClassVar

from p2pnode.cli.render import UNKNOWN, Document, Screen, count, number, percent, size, table
from p2pnode.config.config import Config
from p2pnode.config.invitation import LEARNING_MODES, MODELS_MODE
from p2pnode.config.loading import child_environment, commented_toml
from p2pnode.errors import ConfigError, ControlError, NotRunning
from p2pnode.monitoring.client import ask_async
from p2pnode.storage.directory import prepare_directory

# For a daemon to print its address: a language model on a busy machine; if it ends, that is noticed
# at once.
START_S_MAX = 300.0
ENDING_S_MAX = 1.0  # between the end of a daemon's control socket and the end of its process
# For a daemon to save and exit before it is killed; the whole stop stays under five seconds.
STOP_S_MAX = 3.5
STATUS_S_MAX = 2.0  # for a status; a daemon that is busy for longer is asked again at the next poll
LOG_LINES_SHOWN = 12  # of a daemon that failed


class DaemonEnded(Exception):
    """A daemon of the demo has ended; the text names it and shows the end of its log."""


@dataclass(slots=True)
class DemoNode:
    """One daemon: its config, its process once started, and its last status."""

    config: Config
    process: asyncio.subprocess.Process | None = None
    ended: asyncio.Task[int] | None = None
    status: Status = field(default_factory=dict)

    @property
    def log(self) -> Path:
        return self.config.data_dir / "daemon.log"

    async def start(self, invitation: str = "") -> str:
        """Run the daemon, and give it `invitation` over its stdin. Returns one of its addresses.

        Raises DaemonEnded or, on bad input, ConfigError.
        """
        directory = self.config.data_dir
        prepare_directory(directory)
        (directory / "config.toml").write_text(commented_toml(self.config), "utf-8")
        flags = ["--data-dir", str(directory), "--until-stdin-closes", "--json"]
        if invitation:
            flags += ["--join", "-"]
        command = [sys.executable, "-P", "-m", "p2pnode", "run", *flags]
        with self.log.open("wb") as log:
            self.process = await asyncio.create_subprocess_exec(
                *command,
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                stderr=log,
                env=child_environment(),
                start_new_session=True,  # Ctrl-C reaches only the demo, which stops the daemons.
            )
        self.ended = asyncio.create_task(self.process.wait())
        assert self.process.stdin is not None
        assert self.process.stdout is not None
        if invitation:
            self.process.stdin.write(invitation.encode() + b"\n")
        try:
            async with asyncio.timeout(START_S_MAX):
                line = await self.process.stdout.readline()
        except TimeoutError:
            raise DaemonEnded(
                f"{self.config.name} did not start within {START_S_MAX:.0f} s{self._log_end()}"
            ) from None
        if not line:
            await asyncio.wait([self.ended])  # not the task itself: cancelling us would cancel it
            self.check()
        return str(json.loads(line)["addresses"][0])

    async def join(self, address: str) -> None:
        """Have the daemon connect to a member at `address`. Raises DaemonEnded."""
        try:
            await ask_async(self.config.data_dir, {"do": "join", "address": address}, START_S_MAX)
        except (NotRunning, TimeoutError) as error:
            if self.ended is not None:  # its socket closes before its process ends
                await asyncio.wait([self.ended], timeout=ENDING_S_MAX)
            self.check()
            raise DaemonEnded(str(error)) from None

    def check(self) -> None:
        """Raise if the daemon has ended: ConfigError with the daemon's own sentence after bad
        input, else DaemonEnded.
        """
        ended = self.process.returncode if self.process else None
        if ended is None:
            return
        sentences = [
            line.removeprefix("p2pnode: ")
            for line in self._log_lines()
            if line.startswith("p2pnode: ")
        ]
        if ended == 2 and sentences:
            raise ConfigError(sentences[-1])
        how = f"by {signal.Signals(-ended).name}" if ended < 0 else f"with status {ended}"
        raise DaemonEnded(f"{self.config.name} ended {how}{self._log_end()}")

    async def refresh(self) -> None:
        """Update the status; a daemon that doesn't answer in time keeps its old status."""
        with contextlib.suppress(NotRunning, ControlError, TimeoutError):
            self.status = await ask_async(self.config.data_dir, {"do": "status"}, STATUS_S_MAX)

    def _log_lines(self) -> list[str]:
        try:
            return self.log.read_text("utf-8", errors="replace").splitlines()
        except OSError:
            return []

    def _log_end(self) -> str:
        lines = self._log_lines()[-LOG_LINES_SHOWN:]
        return (
            "; the end of its log:\n" + "\n".join(f"    {line}" for line in lines) if lines else ""
        )


Team = Sequence[DemoNode]


async def refresh(team: Team) -> None:
    """Update the status of all daemons."""
    await asyncio.gather(*(node.refresh() for node in team))


async def stop(nodes: Team) -> list[str]:
    """Stop all started daemons and their processes.

    Returns the names of those that had to be killed.
    """
    names = {node.ended: node.config.name for node in nodes if node.ended}
    for node in nodes:
        if node.process:
            with contextlib.suppress(ProcessLookupError):  # it has ended
                node.process.terminate()
    if names:
        await asyncio.wait(names, timeout=STOP_S_MAX)
    killed = [name for ended, name in names.items() if not ended.done()]
    kill_now(nodes)
    await asyncio.gather(*names)
    return killed


def kill_now(nodes: Team) -> None:
    """Kill the rest of each process group that we created: the daemon and its training process."""
    for node in nodes:
        if node.process:
            # macOS says EPERM for a group of zombies.
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(node.process.pid, signal.SIGKILL)


TARGET_ACCURACY = 0.93  # every node reaches it by exchanging, none alone (`p2pnode demo`)
# There alone 0.56 to 0.65.
TARGETS = {"digits": TARGET_ACCURACY, "mnist": TARGET_ACCURACY, "fashion-mnist": 0.75}
TRAINERS = 2  # wanted in a round of modest: now and then one of the usual four nodes rests
# Nodes stop learning this far above the target, so that the last updates can't undo it (guess).
ACCURACY_MARGIN = 0.005

LOSS_MARGIN = 0.05  # for unknown tasks
LOSS_MARGINS = {"digits": 1.0}  # from 2.3, the loss of guessing
# Nodes stop measuring at this multiple of the margin, so that the last entries can't undo it.
MARGIN_FACTOR = 1.2
# From the last gradient until all nodes have it: a few exchanges between processes, on a loaded
# machine.
SETTLE_S_MAX = 20.0

NODE_KEYS = (
    "pid",
    "peer_id",
    "peers",
    "age",
    "steps",
    "merges",
    "bytes_sent",
    "bytes_received",
    "test_loss",
    "test_accuracy",
    "alone_accuracy",
)

LINES_EVERY_S = 5.0  # often enough to see progress, rarely enough for a log
DIGEST_SHOWN = 8  # hex digits of a state digest: enough to see that two are equal
# By column: a key of the status, and how its value is written.
FIGURES: Mapping[str, tuple[str, Callable[[Any], str]]] = {
    "state": ("state", lambda state: state or "starting"),
    "peers": ("peers", count),
    "age": ("age", count),
    "merges": ("merges", count),
    "updates": ("ledger_entries", count),
    "gradients": ("ledger_entries", count),
    "bytes each": ("bytes_per_gradient", partial(number, digits=2)),
    "sent": ("bytes_sent", size),
    "received": ("bytes_received", size),
    "test loss": ("test_loss", number),
    "test accuracy": ("test_accuracy", percent),
    "alone": ("alone_accuracy", percent),
    "bits": ("state_digest", lambda digest: (digest or UNKNOWN)[:DIGEST_SHOWN]),
}
COLUMNS = (
    "state",
    "peers",
    "age",
    "merges",
    "sent",
    "received",
    "test loss",
    "test accuracy",
    "alone",
)
SCALAR_COLUMNS = (
    "state",
    "peers",
    "gradients",
    "bytes each",
    "sent",
    "received",
    "test loss",
    "test accuracy",
    "bits",
)
SPARSE_COLUMNS = (
    "state",
    "peers",
    "updates",
    "sent",
    "received",
    "test loss",
    "test accuracy",
    "alone",
    "bits",
)

Status = Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class AccuracyTarget:
    """Every node reaches the target accuracy by exchanging models, which its own data alone would
    not allow.
    """

    task: str
    merge: str
    target: float
    mode: str = MODELS_MODE.mode

    node_keys: ClassVar[tuple[str, ...]] = NODE_KEYS
    columns: ClassVar[tuple[str, ...]] = COLUMNS

    @property
    def settings(self) -> Document:
        few = {"trainers": TRAINERS} if "trainers" in LEARNING_MODES[self.mode].keys else {}
        return {"mode": self.mode, "merge": self.merge, "evaluate_alone": True, **few}

    @property
    def headline(self) -> str:
        return f"learn {self.task} together; target {percent(self.target)}"

    async def steer(self, team: Team, seconds: float, seconds_max: float) -> None:
        """Do nothing: these nodes need no instructions."""

    def finished(self, team: Team) -> bool:
        """Return True if the target is reached, and the accuracy of each node alone is known."""
        return self.reached(team) and None not in _each(team, "alone_accuracy")

    def reached(self, team: Team) -> bool:
        return not self._missed_by(team)

    def _missed_by(self, team: Team) -> list[str]:
        """Return the nodes that are below the target, or reached it without merging a model."""
        return [
            node.config.name
            for node in team
            if _accuracy(node) < self.target or not node.status.get("merges")
        ]

    def figures(self, team: Team) -> Document:
        return {"merge": self.merge, "target_accuracy": self.target}

    def verdict(self, team: Team, seconds: float, seconds_max: float) -> str:
        if missed := self._missed_by(team):
            return (
                f"{', '.join(missed)} did not reach {percent(self.target)} by exchanging within "
                f"{seconds_max:.0f} s"
            )
        return (
            f"all {len(team)} nodes reached {percent(self.target)} in {seconds:.0f} s by "
            f"exchanging{_alone(team)}"
        )


@dataclass(frozen=True, slots=True)
class SharedModelTarget:
    """All nodes end with the same bits, and the model has learned enough.

    Enough is a test accuracy of at least `accuracy`; without `accuracy`, a mean test loss that has
    fallen by at least `margin`.
    """

    task: str
    margin: float
    mode: str
    accuracy: float | None = None

    node_keys: ClassVar[tuple[str, ...]] = (
        *NODE_KEYS,
        "ledger_entries",
        "bytes_per_gradient",
        "state_digest",
    )

    @property
    def columns(self) -> tuple[str, ...]:
        """Columns shown for each node."""
        return SPARSE_COLUMNS if LEARNING_MODES[self.mode].uses_optimizer else SCALAR_COLUMNS

    @property
    def settings(self) -> Document:
        return {"mode": self.mode, "evaluate_alone": self.accuracy is not None}

    @property
    def headline(self) -> str:
        how = (
            "by sparse updates" if LEARNING_MODES[self.mode].uses_optimizer else "a byte a gradient"
        )
        fall = f"the test loss must fall by {number(self.margin, 2)}"
        wanted = fall if self.accuracy is None else f"target {percent(self.accuracy)}"
        return f"learn {self.task} together, {how}; {wanted}"

    async def steer(self, team: Team, seconds: float, seconds_max: float) -> None:
        """Stop learning once the model is good enough or time runs out, so that the entries under
        way arrive everywhere.
        """
        enough = self._learned(team, more=True)
        if enough or seconds_max - seconds <= min(SETTLE_S_MAX, seconds_max / 2):
            await asyncio.gather(
                *(_pause(node) for node in team if not _scalars(node).get("paused"))
            )

    def finished(self, team: Team) -> bool:
        """Return True if all nodes have stopped measuring, hold the same gradients, and have tested
        the result.
        """
        quiet = all(
            _scalars(node).get(key) for node in team for key in ("paused", "settled", "tested")
        )
        return quiet and _digests_equal(team)

    def reached(self, team: Team) -> bool:
        return self.finished(team) and self._learned(team)

    def _learned(self, team: Team, *, more: bool = False) -> bool:
        """Return True if the model is good enough; with `more`, whether it exceeds that by a
        margin.
        """
        if self.accuracy is None:
            before, after = _losses(team)
            return (
                before is not None
                and after is not None
                and before - after >= self.margin * (MARGIN_FACTOR if more else 1)
            )
        wanted = min(1.0, self.accuracy + ACCURACY_MARGIN * more)
        known = not more or None not in _each(team, "alone_accuracy")
        return known and all(_accuracy(node) >= wanted for node in team)

    def figures(self, team: Team) -> Document:
        before, after = _losses(team)
        wanted = (
            {"loss_margin": self.margin}
            if self.accuracy is None
            else {"target_accuracy": self.accuracy}
        )
        return {
            "start_loss": before,
            "end_loss": after,
            **wanted,
            "digests_equal": _digests_equal(team),
        }

    def verdict(self, team: Team, seconds: float, seconds_max: float) -> str:
        if self.accuracy is not None and not self._learned(team):
            missed = [node.config.name for node in team if _accuracy(node) < self.accuracy]
            return (
                f"{', '.join(missed)} did not reach {percent(self.accuracy)} by exchanging within "
                f"{seconds_max:.0f} s"
            )
        before, after = _losses(team)
        losses = f"the mean test loss went from {number(before)} to {number(after)}"
        if known := _known(team, "test_accuracy"):
            losses += f", and the accuracy is {percent(fmean(known))}"
        if not self.finished(team):
            return (
                f"the {len(team)} nodes did not come to the same state within {seconds_max:.0f} "
                f"s; {losses}"
            )
        entries = team[0].status.get("ledger_entries")
        digest = team[0].status.get("state_digest")
        if not self.reached(team):
            return (
                f"{losses}, and not down by {number(self.margin, 2)}, though all hold the same "
                f"{entries} entries"
            )
        if self.accuracy is not None:
            sent = max(_known(team, "bytes_sent"), default=0)
            reached = (
                f"all {len(team)} nodes reached {percent(self.accuracy)} in {seconds:.0f} s by "
                "exchanging"
            )
            return (
                f"{reached}: one model, the same bits everywhere, for at most {size(sent)} sent "
                f"by each{_alone(team)}"
            )
        same = f"all {len(team)} nodes hold the same {entries} entries and the same bits ({digest})"
        return f"{same} after {seconds:.0f} s; {losses}"


DemoTarget = AccuracyTarget | SharedModelTarget


def _each(team: Team, key: str) -> list[Any]:
    """Return a figure of each node; None where the node hasn't reported it."""
    return [node.status.get(key) for node in team]


def _known(team: Team, key: str) -> list[float]:
    return [value for value in _each(team, key) if value is not None]


def _digests_equal(team: Team) -> bool:
    return all(len(set(_each(team, key))) == 1 for key in ("state_digest", "ledger_digest"))


def _losses(team: Team) -> list[float | None]:
    """Return the mean test loss over the nodes, at the start and now."""
    return [
        None if None in losses else fmean(losses)
        for losses in (_each(team, "start_loss"), _each(team, "test_loss"))
    ]


def _accuracy(node: DemoNode) -> float:
    return node.status.get("test_accuracy") or 0.0


def _alone(team: Team) -> str:
    """Say how well the best and the worst node learned alone."""
    known = _known(team, "alone_accuracy")
    return (
        (
            f"; alone, on its own data, the best has {percent(max(known))}, the worst "
            f"{percent(min(known))}"
        )
        if known
        else ""
    )


def _scalars(node: DemoNode) -> Document:
    """Return the part of a node's status that only ledger modes have."""
    return node.status.get("ledger") or {}


async def _pause(node: DemoNode) -> None:
    """Have a node stop measuring. If it doesn't answer, it is asked again at the next poll."""
    with contextlib.suppress(NotRunning, ControlError, TimeoutError):
        await ask_async(node.config.data_dir, {"do": "pause"}, STATUS_S_MAX)


# --- the display ----------------------------------------------------------------------------------


def cells(columns: Sequence[str], status: Status) -> tuple[str, ...]:
    """Return the known figures of a node, one for each of `columns`."""
    return tuple(write(status.get(key)) for key, write in (FIGURES[column] for column in columns))


@contextlib.contextmanager
def status_display(
    screen: Screen, headline: str, columns: Sequence[str]
) -> Iterator[Callable[[Team, float, bool], None]]:
    """Yield a function that shows the nodes, given the seconds since the start and whether this is
    the end.

    It redraws a table on a terminal. Elsewhere it prints lines, every `LINES_EVERY_S` and at the
    end.
    """
    due = LINES_EVERY_S

    def redraw(team: Team, seconds: float, last: bool) -> None:
        rows = [(node.config.name, *cells(columns, node.status)) for node in team]
        live.update(table(("node", *columns), rows, f"{headline}  {seconds:.0f} s"), refresh=True)

    def print_lines(team: Team, seconds: float, last: bool) -> None:
        nonlocal due
        if seconds < due and not last:
            return
        due = seconds + LINES_EVERY_S
        lines = []
        for node in team:
            state, *figures = cells(columns, node.status)
            if state != "starting":
                said = ", ".join(
                    f"{column} {cell}" for column, cell in zip(columns[1:], figures, strict=True)
                )
                lines.append(f"{node.config.name}: {state}, {said}")
        if waiting := len(team) - len(lines):
            lines.append(f"{waiting} nodes are starting")
        for text in lines:
            print(f"{seconds:4.0f} s  {text}", file=screen.live_stream, flush=True)

    if screen.animated:
        from rich.live import Live

        with Live(
            console=screen.console(),
            auto_refresh=False,
            redirect_stdout=False,
            redirect_stderr=False,
        ) as live:
            yield redraw
    else:
        print(headline, file=screen.live_stream, flush=True)
        yield print_lines
