"""`p2pnode demo`: run real daemons on this machine until they reach a target together.

The demo starts `p2pnode run` processes, which all join the first one. It polls their status and
stops them at the end. It leaves no process behind, and no file unless `--keep` is given.
`targets.py` defines the target.
"""

import asyncio
import contextlib
import signal
import tempfile
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any

import typer

from p2pnode.cli.demo.display import progress_display, show_comparison
from p2pnode.cli.demo.nodes import DaemonEnded, DemoNode, Team, kill_now, refresh, stop
from p2pnode.cli.demo.targets import NODE_KEYS, TARGET_ACCURACY, TASK, DemoTarget
from p2pnode.cli.options import AsJson, Dashboard
from p2pnode.cli.render import Document, ExitStatus, Screen
from p2pnode.config.config import Config
from p2pnode.cpus import usable_cpus
from p2pnode.errors import ConfigError, ErrorCode, with_hints
from p2pnode.network.access.key_file import create_swarm_ahead

POLL_S = 0.5
NODES_MAX = 64  # Each node loads torch. For more, use `p2pnode simulate`.
CYCLE_S = 0.25  # Twice the daemon's default pace, because someone is watching.
EVALUATE_EVERY_S = 1.0  # The demo ends as soon as an evaluation reaches the target.
INTERRUPTED = "interrupted"


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """The options of a demo."""

    nodes: int
    seconds: float
    alpha: float
    seed: int
    target: DemoTarget

    def config(self, index: int, directory: Path) -> Config:
        """Return the config of node `index`, counted from 0."""
        return Config(
            swarm=f"demo-{self.seed}",
            name=f"node{index + 1}",
            data_dir=directory / f"node{index + 1}",
            task=TASK,
            listen=("/ip4/127.0.0.1/tcp/0",),
            mdns=False,
            upnp=False,
            shard_index=index,
            shard_count=self.nodes,
            shard_seed=self.seed,
            alpha=self.alpha,
            threads=max(1, usable_cpus() // self.nodes),
            cycle_s=CYCLE_S,
            evaluate_every_s=EVALUATE_EVERY_S,
            mode="sparse",
            evaluate_alone=True,
        )


def demo(
    nodes: Annotated[int, typer.Option(min=2, max=NODES_MAX, help="Number of nodes.")] = 4,
    seconds: Annotated[float, typer.Option(min=1, max=86_400, help="Time limit in seconds.")] = 120,
    target_accuracy: Annotated[
        float, typer.Option(min=0, max=1, help="Test accuracy that every node must reach.")
    ] = TARGET_ACCURACY,
    alpha: Annotated[
        float,
        typer.Option(
            min=0, help="Label skew (Dirichlet concentration): lower is more skewed, but 0 is IID."
        ),
    ] = 0.3,
    seed: Annotated[
        int, typer.Option(min=0, help="Seed of the data split and the initial weights.")
    ] = 0,
    as_json: AsJson = False,
    keep: Annotated[
        Path | None, typer.Option(help="Keep the nodes' data directories here.", metavar="DIR")
    ] = None,
    dashboard: Dashboard = None,
) -> None:
    """Train a small swarm on this machine, and compare it with training alone.

    Each node is a separate process with its own share of the digits dataset. The nodes connect over
    loopback. The demo succeeds when every node reaches the target accuracy, and all end with
    identical weights.

    With --dashboard, the nodes keep running until you press Ctrl-C.
    """
    target = DemoTarget(target_accuracy)
    plan = Plan(nodes=nodes, seconds=seconds, alpha=alpha, seed=seed, target=target)
    raise typer.Exit(asyncio.run(_run(plan, Screen(as_json), keep, dashboard)))


async def _run(plan: Plan, screen: Screen, keep: Path | None, dashboard: str | None) -> ExitStatus:
    """Start the nodes, watch them, stop them, and print the result."""
    started = time.monotonic()
    failure = None
    seconds = None
    with _directory(keep) as directory:
        team = [DemoNode(plan.config(index, Path(directory))) for index in range(plan.nodes)]
        learning = asyncio.create_task(
            _learn(plan, screen, team, started)
            if dashboard is None
            else _learn_with_dashboard(plan, screen, team, started, dashboard)
        )
        _handle_signals(learning, team, screen)
        try:
            seconds = await learning
        except DaemonEnded as error:
            failure = str(error)
        except asyncio.CancelledError:
            failure = INTERRUPTED
        finally:
            killed = await stop(team)
        document = _document(
            plan, team, time.monotonic() - started if seconds is None else seconds, failure
        )
        if keep:
            document["data_dirs"] = [str(node.config.data_dir) for node in team]
    if killed:
        screen.message(f"had to kill {', '.join(killed)}, which did not stop in time")
    if failure:
        screen.message(failure)
    screen.answer(document)
    if failure == INTERRUPTED:
        return ExitStatus.INTERRUPTED
    return ExitStatus.OK if document["ok"] else ExitStatus.FAILED


def _handle_signals(learning: asyncio.Task[float], team: Team, screen: Screen) -> None:
    """Stop the nodes cleanly on the first signal, and kill them on the second."""

    def interrupt() -> None:
        if learning.done() or learning.cancelling():
            kill_now(team)
        else:
            screen.message("stopping the nodes")
            learning.cancel()

    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        asyncio.get_running_loop().add_signal_handler(number, interrupt)


async def _learn_with_dashboard(
    plan: Plan, screen: Screen, team: Team, started: float, address: str
) -> float:
    """Like `_learn`, with a dashboard. The nodes and the dashboard run until a signal arrives."""
    from p2pnode.monitoring.dashboard.address import DashboardAddress
    from p2pnode.monitoring.dashboard.local_nodes import LocalNodes
    from p2pnode.monitoring.dashboard.server import DashboardServer

    async with DashboardServer(
        LocalNodes([node.config.data_dir for node in team]), DashboardAddress.parse(address)
    ) as page:
        screen.message(f"watch them at {page.url}")
        seconds = await _learn(plan, screen, team, started)
        screen.message(
            with_hints("the nodes and the dashboard keep running", "press Ctrl-C to stop them")
        )
        with contextlib.suppress(asyncio.CancelledError):  # Ctrl-C cancels this task.
            await asyncio.Event().wait()
        return seconds


async def _learn(plan: Plan, screen: Screen, team: Team, started: float) -> float:
    """Run the nodes, and print the comparison and the verdict. Return the elapsed seconds."""
    seconds = await _watch(plan, screen, team, started)
    show_comparison(screen, team)
    screen.message(plan.target.verdict(team, seconds, plan.seconds))
    return seconds


async def _watch(plan: Plan, screen: Screen, team: Team, started: float) -> float:
    """Start and poll the nodes until they finish or time runs out. Return the elapsed seconds."""
    starting = asyncio.create_task(_start(team))
    try:
        with progress_display(screen, team, plan.target) as show:
            while True:
                seconds = time.monotonic() - started
                show(seconds)
                if seconds >= plan.seconds or plan.target.is_over(team, seconds, plan.seconds):
                    return seconds
                awaited: list[asyncio.Task[Any]] = [node.ended for node in team if node.ended]
                if not starting.done():
                    awaited.append(starting)
                await asyncio.wait(
                    awaited,
                    timeout=min(POLL_S, plan.seconds - seconds),
                    return_when=asyncio.FIRST_COMPLETED,
                )
                for node in team:
                    node.check()
                if starting.done():
                    starting.result()  # Raises if the start failed.
                await plan.target.steer(team, seconds, plan.seconds)
                await refresh(team)
    finally:
        starting.cancel()
        await asyncio.gather(starting, return_exceptions=True)


async def _start(team: Team) -> None:
    """Start all daemons, and have them join the first one.

    Raises:
        DaemonEnded: A daemon failed.
        ConfigError: A daemon rejected its settings.
    """
    first, *others = team
    config = first.config
    invitation = create_swarm_ahead(config.data_dir, config.swarm, config.swarm_mode())

    async def start_and_join(node: DemoNode) -> None:
        await node.start(invitation)
        await node.join(await bootstrap)

    try:
        async with asyncio.TaskGroup() as group:
            bootstrap = group.create_task(first.start())
            for node in others:
                group.create_task(start_and_join(node))
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None


def _directory(keep: Path | None) -> contextlib.AbstractContextManager[str | Path]:
    """Return a context for the parent of the data directories: `keep`, or a temporary one."""
    try:
        if keep is None:
            return tempfile.TemporaryDirectory(prefix="p2pnode-demo-", ignore_cleanup_errors=True)
        keep.mkdir(parents=True, exist_ok=True)
        tempfile.TemporaryFile(dir=keep).close()
    except OSError as error:
        raise ConfigError(
            f"can't write to {keep or tempfile.gettempdir()} ({error.strerror})",
            "choose another --keep",
            code=ErrorCode.UNWRITABLE_FILE,
            subject="--keep",
        ) from None
    return contextlib.nullcontext(keep.absolute())


def _document(plan: Plan, team: Team, seconds: float, failure: str | None) -> Document:
    """Return the demo's JSON result. Values that a node never reported are null."""
    nodes = [
        {
            "name": node.config.name,
            **{key: _rounded(node.figure(key)) for key in NODE_KEYS},
        }
        for node in team
    ]
    document: Document = {
        "ok": failure is None and plan.target.reached(team),
        "seconds": round(seconds, 1),
        "task": TASK,
        "alpha": plan.alpha,
        "seed": plan.seed,
        **{key: _rounded(value) for key, value in plan.target.figures(team).items()},
        "nodes": nodes,
    }
    return document if failure is None else {**document, "error": failure}


def _rounded(value: Any) -> Any:
    """Round a float to six digits, the precision of float32."""
    return round(value, 6) if isinstance(value, float) else value
