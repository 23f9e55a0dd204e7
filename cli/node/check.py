"""`p2pnode check`: try a task before a node runs it. `tasks/runner/inspection.py` does the work."""

import traceback
from collections.abc import Iterator
from contextlib import redirect_stdout
from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated

import typer

from p2pnode.cli.options import AsJson
from p2pnode.cli.render import Screen, count, duration, number
from p2pnode.config.loading import assignments
from p2pnode.config.privacy import parse_private
from p2pnode.errors import ConfigError

if TYPE_CHECKING:
    from p2pnode.tasks.runner.inspection import Findings, PrivateTrial

SHOWN_MAX = 8  # Tensor names per list.


def check(
    task: Annotated[
        str,
        typer.Argument(
            metavar="TASK",
            help="path.py:function, module:function, or the name of a built-in task.",
        ),
    ],
    shard_index: Annotated[int, typer.Option(min=0, help="Index of the shard, from 0.")] = 0,
    shard_count: Annotated[int, typer.Option(min=1, help="Number of shards of the data.")] = 1,
    device: Annotated[
        str, typer.Option(help="auto, or a torch device: cpu, cuda:1, mps.")
    ] = "auto",
    private: Annotated[
        str,
        typer.Option(
            help="Try this privacy budget, such as 'epsilon=8, steps=1000'. [default: the task's]"
        ),
    ] = "",
    as_json: AsJson = False,
) -> None:
    """Check that a node can train a task.

    Loads the task, takes one training step and evaluates, without a network. Prints the tensors
    that peers would receive. If a node would reject the task, exits with status 2, and shows the
    traceback of any exception in the task.
    """
    from p2pnode.tasks.runner.inspection import inspect_task
    from p2pnode.tasks.task import Shard

    screen = Screen(as_json)
    budget = parse_private(assignments([f"private={private}"])["private"])
    try:
        with redirect_stdout(screen.stderr):  # Keep the task's own output out of the result.
            report = inspect_task(task, Shard(shard_index, shard_count), device, budget)
    except ConfigError as error:
        if error.__cause__ is not None:
            traceback.print_exception(error.__cause__, file=screen.stderr)
        raise
    text = "\n".join(f"{label:<10} {value}" for label, value in _rows(task, report))
    screen.answer({"task": task, **asdict(report)}, text)


def _rows(task: str, report: Findings) -> Iterator[tuple[str, str]]:
    frozen = f", {count(report.frozen)} frozen" if report.frozen else ""
    metric = f", {report.metric_name} {number(report.metric)}" if report.metric is not None else ""
    step = duration(report.step_s) if report.step_s >= 1 else f"{1000 * report.step_s:.1f} ms"
    mode = f" with --mode {report.needed_mode}" if report.needed_mode else ""
    yield "task", f"{task}: a node can train it{mode}"
    yield "device", report.device
    data = f"{count(report.samples)} training samples, {count(report.tests)} test samples"
    yield "data", "a SampleBuffer, checked with its example" if report.has_buffer else data
    yield "model", f"{count(report.parameters)} trained parameters{frozen}"
    yield "shared", _abbreviate(report.travels)
    if report.local_tensors:
        yield "local", _abbreviate(report.local_tensors)
    yield "step", f"{step} for the first step; later steps are faster"
    yield "untrained", f"loss {number(report.loss)}{metric}"
    if report.private:
        yield from _privacy_rows(report.private)
    if report.trouble:
        yield "DATA", report.trouble


def _privacy_rows(report: PrivateTrial) -> Iterator[tuple[str, str]]:
    settings = report.settings
    budget = f"epsilon {settings.epsilon:g} for each sample after {count(settings.steps)} steps"
    yield "private", f"{budget}, delta {settings.delta:g}"
    noise = f"{report.noise:g} times the clipping norm of {settings.clip:g}"
    yield "noise", f"{noise}; sampling rate {report.rate:.3g}"


def _abbreviate(names: tuple[str, ...]) -> str:
    more = f" and {len(names) - SHOWN_MAX} more" if len(names) > SHOWN_MAX else ""
    return ", ".join(names[:SHOWN_MAX]) + more
