"""Run the CLI in real processes, inspect their children, and clean up.

Signals go only to processes that the test started, by id. This works only on Linux, like the
daemon's tests, because descendants are read from /proc.
"""

import contextlib
import os
import subprocess
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from p2pnode.cli.render import ExitStatus
from p2pnode.errors import NotRunning
from p2pnode.monitoring.client import ask
from tests.support.waiting import COME_S

ROOT = Path(__file__).resolve().parents[2]
P2PNODE = (sys.executable, "-m", "p2pnode")
# A training process without torch, for daemons that needn't learn.
PLAIN = "tests.support.plain_trainer"
P2PNODE_PLAIN = (  # The same command, with that training process. It needs `models` mode.
    *(sys.executable, "-c"),
    "from p2pnode.node.trainers.supervisor import TrainerSupervisor; "
    f"TrainerSupervisor.program = '{PLAIN}'; "
    "from p2pnode.cli.main import main; main()",
)


def environment(**more: str) -> dict[str, str]:
    """Return a fresh user's environment: no inherited settings, a cheap torch, no LAN traffic."""
    kept = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith("P2PNODE_") or name == "P2PNODE_DATA"
    }
    return {
        **kept,
        "PYTHONPATH": str(ROOT),
        "OMP_NUM_THREADS": "1",
        "P2PNODE_MDNS": "false",
        "P2PNODE_UPNP": "false",
        **more,
    }


def p2pnode(*args: str | Path, cwd: Path = ROOT, **env: str) -> subprocess.CompletedProcess[str]:
    """Run a command to completion."""
    return subprocess.run(
        [*P2PNODE, *map(str, args)],
        cwd=cwd,
        env=environment(**env),
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=2 * COME_S,
    )


def state_of(directory: Path) -> str:
    """Return the daemon's state (`running` once it has started), or '' if none responds."""
    try:
        return str(ask(directory, {"do": "status"}, 1)["state"])
    except NotRunning, TimeoutError:
        return ""


@contextlib.contextmanager
def running(
    *args: str | Path,
    cwd: Path = ROOT,
    env: Mapping[str, str] | None = None,
    told: str | None = None,
    command: Sequence[str] = P2PNODE,
) -> Iterator[subprocess.Popen[str]]:
    """Start a long-running command, and kill it at the end if it is still alive.

    `told` is written to its stdin, which stays open.
    """
    process = subprocess.Popen(
        [*command, *map(str, args)],
        cwd=cwd,
        env=environment(**(env or {})),
        stdin=subprocess.DEVNULL if told is None else subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    if told is not None and process.stdin is not None:
        process.stdin.write(told)
        process.stdin.flush()
    try:
        yield process
    finally:
        if process.poll() is None:
            process.kill()
        if process.stdin is not None and process.stdin.closed:
            process.stdin = None  # else `communicate` would flush it
        process.communicate()


@contextlib.contextmanager
def plain_daemon(
    *flags: str | Path, env: Mapping[str, str] | None = None, told: str | None = None
) -> Iterator[subprocess.Popen[str]]:
    """Start `p2pnode run` with a trainer that needs no torch, for tests that need no learning."""
    with running(
        "run", "--set", "mode=models", *flags, env=env, told=told, command=P2PNODE_PLAIN
    ) as process:
        yield process


def is_busy(pid: int) -> bool:
    """Return True if a thread of the process runs, or waits for a CPU or for the disk."""
    with contextlib.suppress(OSError):  # The process or a thread has ended.
        for path in Path(f"/proc/{pid}/task").glob("*/stat"):
            if path.read_text().rpartition(")")[2].split()[0] in ("R", "D"):
                return True
    return False


def alive(pid: int) -> bool:
    """Return True if `pid` is running and is not a zombie."""
    with contextlib.suppress(OSError):
        return (
            Path(f"/proc/{pid}/stat").read_text("ascii", "replace").rpartition(")")[2].split()[0]
            != "Z"
        )
    return False


def descendants(pid: int) -> dict[int, str]:
    """Every process below `pid` and its command line."""
    parents: dict[int, int] = {}
    for directory in Path("/proc").iterdir():
        if directory.name.isdigit():
            with contextlib.suppress(OSError):
                parents[int(directory.name)] = int(
                    (directory / "stat").read_text("ascii", "replace").rpartition(")")[2].split()[1]
                )
    found: dict[int, str] = {}
    wave = {pid}
    while wave := {child for child, parent in parents.items() if parent in wave}:
        for child in wave:
            with contextlib.suppress(OSError):
                found[child] = (
                    (Path("/proc") / str(child) / "cmdline")
                    .read_bytes()
                    .replace(b"\0", b" ")
                    .decode()
                )
    return found


SOMEBODY = "12D3KooWPjceQrSwdWXPyLLeABRXmuqt69Rg3sBYbU1Nft9HyQ6X"


# --- bad input ------------------------------------------------------------------------------------


def bad_input(done: subprocess.CompletedProcess[str], *words: str) -> None:
    """Assert exit status 2, an empty stdout, and one message with these words on stderr."""
    assert done.returncode == ExitStatus.BAD_INPUT, (done.stdout, done.stderr)
    assert done.stdout == ""
    assert "Traceback" not in done.stderr
    lines = [line for line in done.stderr.splitlines() if line.startswith("p2pnode: ")]
    assert len(lines) == 1, done.stderr
    for word in words:
        assert word in done.stderr[done.stderr.index(lines[0]) :]
