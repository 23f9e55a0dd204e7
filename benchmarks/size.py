"""Measures what a model of realistic size costs two training loops with default settings.

    python -m benchmarks size resnet          # 11 M parameters, BatchNorm, SGD with momentum
    python -m benchmarks size distilgpt2      # 82 M, AdamW, random weights; needs transformers
    python -m benchmarks size wide:30         # 30 M in linear layers, float32, AdamW
    python -m benchmarks size wide:300:bf16   # 300 M in linear layers, bfloat16, plain SGD
    python -m benchmarks size distilgpt2 --correct-drift

A GPU is imitated. The first steps are real. Each later step adds a fixed change to a 64th of the
parameters, and sleeps for the rest of `--step-s`. The figures therefore describe p2pnode's work,
and say nothing about learning. There is one column per member, the creator first.

Times are CPU time, unless they are called wall time. A "copy" is the size of the parameters in
their own dtype. "Per round" divides the cost of all steps by the number of completed rounds.
Linux only.
"""

import argparse
import cProfile
import ctypes
import itertools
import json
import os
import pstats
import subprocess
import sys
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Callable
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import Any

import psutil
import torch
from torch import Tensor, nn

import p2pnode
from p2pnode.errors import P2PNodeError
from p2pnode.ipc.calls import Publish
from p2pnode.learning.sparse import vote
from p2pnode.loop.link.joining import JOIN_VARIABLE
from p2pnode.loop.link.node_process import NodeProcess
from p2pnode.loop.sessions.server import LoopServer
from p2pnode.protocols.api.jobs import Apply

LOOPBACK = {"listen": ["/ip4/127.0.0.1/tcp/0"], "mdns": False, "upnp": False}
MEMBERS = ("first", "second")
REAL_STEPS = 3  # They give the optimizer its state, and show p2pnode the model's inputs.
PARTS = 64  # An imitated step changes one of this many parts, so that it costs little CPU time.
CHANGE_SCALE = 1e-3  # Large enough to survive the rounding of bfloat16.
WIDTH = 2000
SAVE_INTERVAL_STEPS = 25  # A run that is stopped for lack of memory still has figures.
STATUS_INTERVAL_S = 2.0
POLL_INTERVAL_S = 0.1
PROFILE_LINES = 45
MB = 1e6
GB = 1e9

Figures = dict[str, Any]
Workload = tuple[nn.Module, torch.optim.Optimizer, Callable[[], Tensor]]


def build_resnet() -> Workload:
    """Return the convolutions of ResNet-18, without its shortcuts."""
    widths = [3] + [64] * 5 + [128] * 4 + [256] * 4 + [512] * 4
    model = nn.Sequential()
    for before, after in itertools.pairwise(widths):
        stride = 1 if before == after else 2
        convolution = nn.Conv2d(before, after, 3, stride=stride, padding=1, bias=False)
        model.extend([convolution, nn.BatchNorm2d(after), nn.ReLU()])
    model.extend([nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(widths[-1], 10)])
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-3, momentum=0.9)
    return model, optimizer, lambda: model(torch.randn(4, 3, 32, 32)).square().mean()


def build_distilgpt2() -> Workload:
    from transformers import GPT2Config, GPT2LMHeadModel

    model = GPT2LMHeadModel(GPT2Config(n_layer=6))
    tokens = torch.randint(model.config.vocab_size, (1, 8))
    optimizer = torch.optim.AdamW(model.parameters(), lr=5e-5, fused=True)
    return model, optimizer, lambda: model(input_ids=tokens, labels=tokens).loss


def build_wide(millions: float, dtype: torch.dtype) -> Workload:
    depth = max(1, round(millions * 1e6 / WIDTH**2))
    model = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, dtype=dtype) for _ in range(depth)))
    if dtype == torch.float32:
        optimizer = torch.optim.AdamW(model.parameters(), lr=5e-5, fused=True)
    else:
        optimizer = torch.optim.SGD(model.parameters(), lr=1e-3)
    return model, optimizer, lambda: model(torch.randn(1, WIDTH, dtype=dtype)).square().mean()


def build(name: str) -> Workload:
    """Return a model, its optimizer and a function that computes a loss."""
    torch.manual_seed(0)
    match name.split(":"):
        case ["resnet"]:
            return build_resnet()
        case ["distilgpt2"]:
            return build_distilgpt2()
        case ["wide", millions]:
            return build_wide(float(millions), torch.float32)
        case ["wide", millions, "bf16"]:
            return build_wide(float(millions), torch.bfloat16)
    raise ValueError(f"expected resnet, distilgpt2, wide:N or wide:N:bf16, got {name!r}")


class ImitatedGpu:
    """Changes a model at almost no cost. Both members make the same changes, so they agree."""

    def __init__(self, name: str) -> None:
        self.model, self._optimizer, self._compute_loss = build(name)
        self._values = [parameter.data.view(-1) for parameter in self.model.parameters()]
        self.parameters = sum(map(len, self._values))
        self.bytes = sum(values.nbytes for values in self._values)
        longest_part = max(map(len, self._values)) // PARTS
        self._change = (CHANGE_SCALE * torch.randn(longest_part)).to(self._values[0].dtype)

        # The optimizer's state belongs to the plain loop's memory, so it is allocated now.
        initial = [values.clone() for values in self._values]
        self.step(0)
        for values, before in zip(self._values, initial, strict=True):
            values.copy_(before)

    def step(self, number: int) -> None:
        if number < REAL_STEPS:
            self._compute_loss().backward()
            self._optimizer.step()
            self._optimizer.zero_grad()
            return
        for values in self._values:
            length = len(values) // PARTS
            values.narrow(0, number % PARTS * length, length).add_(self._change[:length])


class RequestLog:
    """Observes the requests that a loop answers, and what it publishes, from now on.

    Attributes:
        round_steps: The step at which each round ended that has published something.
        applied_steps: The steps at which a peer's work has arrived.
        seconds: The CPU time of each request, by type.
    """

    def __init__(self, swarm: p2pnode.Swarm) -> None:
        self.round_steps: list[int] = []
        self.applied_steps: list[int] = []
        self.seconds: dict[str, list[float]] = defaultdict(list)
        self._has_entries = False
        answer = LoopServer.answer
        publish = NodeProcess.publish

        def recording_answer(trainer: LoopServer, request: Any) -> Any:
            started = time.thread_time()
            result = answer(trainer, request)
            self.seconds[type(request).__name__].append(time.thread_time() - started)
            if isinstance(request, Apply) and request.add:
                self.applied_steps.append(swarm.steps)
            return result

        def recording_publish(node: NodeProcess, call: Publish) -> None:
            publish(node, call)
            self._has_entries |= bool(call.result.codes)  # A round may have several fragments.
            if self._has_entries and not call.result.is_partial:
                self.round_steps.append(swarm.steps)
                self._has_entries = False

        LoopServer.answer = recording_answer
        NodeProcess.publish = recording_publish


class StatusWatch:
    """Polls a node's status in a thread, and remembers the first message of each alert."""

    def __init__(self, swarm: p2pnode.Swarm) -> None:
        self.latest = swarm.status()
        self.messages: dict[str, str] = {}
        self._swarm = swarm
        self._is_over = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def stop(self) -> None:
        self._is_over.set()
        self._thread.join()
        self._poll()

    def _run(self) -> None:
        while not self._is_over.wait(STATUS_INTERVAL_S):
            self._poll()

    def _poll(self) -> None:
        try:
            status = self._swarm.status()
        except (P2PNodeError, TimeoutError) as error:
            self._note("status failed", repr(error))
            return
        self.latest = status
        for alert in status.alerts:
            self._note(alert.code, alert.message)
        if status.ledger is not None and status.ledger.held_back:
            self._note("held back", status.ledger.held_back)

    def _note(self, kind: str, message: str) -> None:
        self.messages.setdefault(kind, f"step {self._swarm.steps}: {kind}: {message}")


def reset_peak_memory() -> int:
    """Return this process's resident bytes, and let its peak start from there."""
    ctypes.CDLL(None).malloc_trim(0)
    Path("/proc/self/clear_refs").write_text("5", "ascii")
    return psutil.Process().memory_info().rss


def peak_memory(process: psutil.Process) -> int:
    """Return the peak of a process's resident bytes."""
    lines = Path(f"/proc/{process.pid}/status").read_text("utf-8").splitlines()
    return next(1024 * int(line.split()[1]) for line in lines if line.startswith("VmHWM"))


def cpu_seconds(process: psutil.Process) -> float:
    times = process.cpu_times()
    return times.user + times.system


def write_atomically(path: Path, text: str) -> None:
    unfinished = path.with_suffix(".new")
    unfinished.write_text(text, "utf-8")
    unfinished.replace(path)


def wait_for(path: Path) -> str:
    """Return a file's text as soon as it exists. The parent ends the wait if a member fails."""
    while not path.exists():
        time.sleep(POLL_INTERVAL_S)
    return path.read_text("utf-8")


def join_pair(model: nn.Module, name: str, directory: Path, *, steps: int) -> p2pnode.Swarm:
    """Create a swarm, or join it with the invitation that its creator leaves in `directory`."""
    is_creator = name == MEMBERS[0]
    swarm = p2pnode.join(
        model,
        steps=steps,
        invitation=None if is_creator else wait_for(directory / "invitation"),
        data_dir=directory / name,
        config=LOOPBACK | {"name": name},
    )
    if is_creator:
        write_atomically(directory / "invitation", swarm.invite())
    return swarm


def start_together(name: str, directory: Path) -> None:
    (directory / f"{name}.ready").touch()
    for member in MEMBERS:
        wait_for(directory / f"{member}.ready")


class Meter:
    """Measures what a member's steps cost from now on. Use it in the loop's thread."""

    def __init__(self, swarm: p2pnode.Swarm, profile: cProfile.Profile | None = None) -> None:
        self.watch = StatusWatch(swarm)
        self._requests = RequestLog(swarm)
        self._profile = profile or nullcontext()
        self._swarm = swarm
        self._node = psutil.Process(self.watch.latest.pid)
        self._pauses_cpu_s: list[float] = []
        self._pauses_wall_s: list[float] = []
        self._start = self._counters()

    @property
    def paused_s(self) -> float:
        """The CPU time of all calls of `Swarm.step`."""
        return sum(self._pauses_cpu_s)

    def step(self, loss: Tensor | float) -> None:
        """Call `Swarm.step`, and record the pause."""
        cpu_s = time.thread_time()
        wall_s = time.monotonic()
        with self._profile:
            self._swarm.step(loss)
        self._pauses_cpu_s.append(time.thread_time() - cpu_s)
        self._pauses_wall_s.append(time.monotonic() - wall_s)

    def figures(self, training_s: float) -> Figures:
        """Return the figures so far. `training_s` is what the steps take without p2pnode."""
        used = {key: value - self._start[key] for key, value in self._counters().items()}
        round_steps = list(self._requests.round_steps)
        rounds = max(1, len(round_steps))
        figures = {
            "mode": self.watch.latest.mode,
            "steps": len(self._pauses_cpu_s),
            "steps: wall s": used["wall_s"],
            "rounds": len(round_steps),
            "first peer update: step": next(iter(self._requests.applied_steps), None),
            "per round: thread beside the loop, s": used["thread_s"] / rounds,
            "per round: node, s": used["node_s"] / rounds,
            "per round: pause of the loop, s": self.paused_s / rounds,
            "per round: sent, MB": used["sent"] / rounds / MB,
            "pauses: % of training time": 100 * self.paused_s / training_s,
            "pauses: % of training time, wall": 100 * sum(self._pauses_wall_s) / training_s,
            "pauses: longest, wall s": max(self._pauses_wall_s),
            "sent: MB": used["sent"] / MB,
            "written before the first step: MB": self._start["written"] / MB,
            "written during the steps: MB": used["written"] / MB,
            "node's peak memory: MB": peak_memory(self._node) / MB,
            "drift": self.watch.latest.drift.name,
            "rounds ended at steps": [" ".join(map(str, round_steps))],
            "status": list(self.watch.messages.values()),
        }
        figures["requests"] = [
            f"{kind}: {len(seconds)} in {sum(seconds):.2f} s"
            for kind, seconds in sorted(self._requests.seconds.items())
        ]
        return figures

    def _counters(self) -> dict[str, float]:
        processes = (psutil.Process(), self._node)
        return {
            "wall_s": time.monotonic(),
            "thread_s": time.process_time() - time.thread_time(),
            "node_s": cpu_seconds(self._node),
            "sent": self.watch.latest.bytes_sent,
            "written": sum(process.io_counters().write_bytes for process in processes),
        }


def run_member(args: argparse.Namespace, name: str, directory: Path) -> None:
    """Train as one member, and keep its figures up to date in a file in `directory`."""
    if args.correct_drift:  # The imitated steps show no drift, but a crowd always corrects it.
        vote.CROWD_MEMBERS_MIN = len(MEMBERS)
    gpu = ImitatedGpu(args.model)
    process = psutil.Process()
    plain_bytes = reset_peak_memory()
    figures: Figures = {"parameters: M": gpu.parameters / 1e6, "plain loop: MB": plain_bytes / MB}

    join_peak = 0

    def save(phase: str, more: Figures) -> None:
        extra_bytes = max(join_peak, peak_memory(process)) - plain_bytes
        figures[f"extra peak memory {phase}: MB"] = extra_bytes / MB
        figures[f"extra peak memory {phase}: copies"] = extra_bytes / gpu.bytes
        figures.update(more)
        write_atomically(directory / f"{name}.json", json.dumps(figures))

    if name != MEMBERS[0]:
        wait_for(directory / "invitation")
    started = time.monotonic()
    cpu_s = time.process_time()
    swarm = join_pair(gpu.model, name, directory, steps=args.steps)
    cpu_s = time.process_time() - cpu_s + cpu_seconds(psutil.Process(swarm.status().pid))
    save("after join", {"join: s": cpu_s, "join: wall s": time.monotonic() - started})
    join_peak = peak_memory(process)
    start_together(name, directory)

    profile = cProfile.Profile(time.thread_time) if args.profile else None
    meter = Meter(swarm, profile)
    for step in range(1, args.steps + 1):
        due_at = time.monotonic() + args.step_s
        gpu.step(step)
        if step == REAL_STEPS:  # The gradients of the real steps are not p2pnode's memory.
            reset_peak_memory()
        time.sleep(max(0.0, due_at - time.monotonic()))
        meter.step(loss=1 / (1 + step / 100))
        if step % SAVE_INTERVAL_STEPS == 0:
            save("after the steps", meter.figures(step * args.step_s))
    meter.watch.stop()
    save("after the steps", meter.figures(args.steps * args.step_s))

    started = time.monotonic()
    cpu_s = time.process_time()
    outcome = swarm.close()
    closing = {
        "close: wall s": time.monotonic() - started,
        "close: loop's process, s": time.process_time() - cpu_s,
        "close: outcome": outcome.reason.name,
    }
    save("after close", closing)
    if profile is not None:
        profile.dump_stats(directory / f"{name}.profile")


def run_pair(
    arguments: list[str], directory: Path, *, source: Path, reserve_gb: float
) -> tuple[list[Figures], str | None]:
    """Run Python twice, with `arguments` and `--member NAME DIRECTORY`, on the code in `source`.

    Returns:
        The figures that each member has left in NAME.json, and why the run was stopped, if it was.
    """
    environment = os.environ | {"OMP_NUM_THREADS": "1", "PYTHONPATH": str(source)}
    processes = []
    try:
        for name in MEMBERS:
            command = [sys.executable, "-P", *arguments, "--member", name, str(directory)]
            with (directory / f"{name}.stderr").open("wb") as stderr:
                processes.append(
                    subprocess.Popen(command, cwd=directory, env=environment, stderr=stderr)
                )
        failure = _supervise(processes, reserve_gb)
    finally:
        for process in processes:
            _kill_with_children(process)
    return [_read_figures(name, directory) for name in MEMBERS], failure


def _supervise(processes: list[subprocess.Popen[bytes]], reserve_gb: float) -> str | None:
    while True:
        statuses = [process.poll() for process in processes]
        if any(statuses):
            return f"a member failed; the exit statuses are {statuses}"
        if None not in statuses:
            return None
        if psutil.virtual_memory().available < reserve_gb * GB:
            return f"less than {reserve_gb:g} GB of memory was left"
        time.sleep(POLL_INTERVAL_S)


def _kill_with_children(process: subprocess.Popen[bytes]) -> None:
    if process.poll() is None:
        for child in psutil.Process(process.pid).children(recursive=True):
            with suppress(psutil.NoSuchProcess):
                child.kill()
        process.kill()
        process.wait()


def _read_figures(name: str, directory: Path) -> Figures:
    path = directory / f"{name}.json"
    figures = json.loads(path.read_text("utf-8"), parse_float=_round) if path.exists() else {}
    stderr = (directory / f"{name}.stderr").read_text("utf-8").replace(str(directory), ".")
    lines = [line for line in stderr.splitlines() if line and JOIN_VARIABLE not in line]
    return figures | {"stderr": lines}


def _round(text: str) -> float:
    return round(float(text), 4)


def print_figures(members: list[Figures]) -> None:
    """Print a table of the single values, and then the lists."""
    first = members[0]
    for key in (key for key, value in first.items() if not isinstance(value, list)):
        values = [figures.get(key) for figures in members]
        cells = [f"{value:,.2f}" if isinstance(value, float) else str(value) for value in values]
        print(f"{key:44}", *(f"{cell:>12}" for cell in cells))
    for key in (key for key, value in first.items() if isinstance(value, list)):
        print(f"{key}:")
        for name, figures in zip(MEMBERS, members, strict=False):
            for line in figures.get(key, ()):
                print(f"  {name}: {line}")


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("model")
    parser.add_argument("--steps", type=int, default=750)
    parser.add_argument("--step-s", type=float, default=0.2, help="duration of an imitated step")
    parser.add_argument("--correct-drift", action="store_true", help="as if the data differed")
    parser.add_argument(
        "--source",
        type=Path,
        default=Path(p2pnode.__file__).parents[1],
        help="the checkout whose p2pnode is measured",
    )
    parser.add_argument(
        "--reserve-gb", type=float, default=2.0, help="stop if less memory than this is left"
    )
    parser.add_argument(
        "--profile", action="store_true", help="profile the creator's calls of step()"
    )
    parser.add_argument("--json", action="store_true", help="print one JSON document")
    parser.add_argument("--member", nargs=2, help=argparse.SUPPRESS)
    return parser.parse_args()


def main() -> int:
    args = parse_arguments()
    if args.member:
        run_member(args, args.member[0], Path(args.member[1]))
        return 0
    source = args.source.resolve()
    case = {
        "model": args.model,
        "steps": args.steps,
        "step_s": args.step_s,
        "corrects_drift": args.correct_drift,
        "is_profiled": args.profile,
    }
    with tempfile.TemporaryDirectory() as name:
        arguments = [str(Path(__file__).resolve()), *sys.argv[1:]]
        members, failure = run_pair(
            arguments, Path(name), source=source, reserve_gb=args.reserve_gb
        )
        if args.profile and failure is None:
            statistics = pstats.Stats(f"{name}/{MEMBERS[0]}.profile", stream=sys.stderr)
            statistics.strip_dirs().sort_stats("cumulative").print_stats(PROFILE_LINES)
    load_average = round(os.getloadavg()[0], 1)
    result = case | {"load_average": load_average, "failure": failure, "members": members}
    if args.json:
        print(json.dumps(result))
    else:
        print(f"{args.model} in {source}")
        print_figures(members)
    if failure is not None:
        print(f"stopped early: {failure}", file=sys.stderr)
    return 0 if failure is None else 1


if __name__ == "__main__":
    sys.exit(main())
