"""`p2pnode check`: tries a task before any node runs it.

Owns the flags and what is printed; `p2pnode.training.inspection` tries it.
"""

from __future__ import annotations

from contextlib import redirect_stdout
from dataclasses import asdict
from typing import TYPE_CHECKING, Annotated

import typer

from p2pnode.cli.node_options import assignments
from p2pnode.cli.options import AsJson
from p2pnode.cli.render import Screen, count, duration, number, size
from p2pnode.cli.status_view import score
from p2pnode.config.privacy import SAMPLES_MIN, few_samples_warning, parse_private

if TYPE_CHECKING:
    from p2pnode.training.inspection import PrivateTrial

SHOWN_MAX = 8  # tensors that are listed


def check(
    task: Annotated[
        str,
        typer.Argument(
            metavar="TASK", help="Yours, as path.py:function or module:function; or a built-in one."
        ),
    ],
    shard_index: Annotated[int, typer.Option(min=0, help="Which part of the data, from 0.")] = 0,
    shard_count: Annotated[
        int, typer.Option(min=1, help="How many parts the data is cut into.")
    ] = 1,
    encoding: Annotated[
        str, typer.Option(help="How models travel, as the config's key of that name.")
    ] = "auto",
    device: Annotated[str, typer.Option(help="auto, cpu or cuda.")] = "auto",
    private: Annotated[
        str,
        typer.Option(
            help="Try this privacy budget, such as 'epsilon=8, steps=1000'. [default: the task's]"
        ),
    ] = "",
    as_json: AsJson = False,
) -> None:
    """Try a task: one training step and one test, without a network.

    Tells what of the model would travel and its size, and how long a step takes. Exit status 2 when
    a node would refuse the task.
    """
    from p2pnode.tasks.task import Shard
    from p2pnode.training.inspection import inspect_task

    screen = Screen(as_json)
    budget = parse_private(assignments([f"private={private}"])["private"])
    with redirect_stdout(screen.stderr):  # keeps what the task prints out of the answer
        found = inspect_task(task, Shard(shard_index, shard_count), encoding, device, budget)
    frozen = f", {count(found.frozen)} frozen" if found.frozen else ""
    metric = f", {found.metric_name} {number(found.metric)}" if found.metric is not None else ""
    lines = [
        ("task", f"{task}: a node can train it"),
        ("data", f"{count(found.samples)} samples to train on, {count(found.tests)} to test on"),
        ("model", f"{count(found.parameters)} trained parameters{frozen}"),
        ("travels", f"{size(found.size)} a model: {_some(found.travels)}"),
        *([("local", _some(found.local_tensors))] if found.local_tensors else []),
        (
            "step",
            f"{duration(found.step_s) if found.step_s >= 1 else f'{1000 * found.step_s:.1f} ms'} "
            "for the first, which is slow",
        ),
        ("memory", f"{size(found.memory)} at most, torch included"),
        ("untrained", f"loss {number(found.loss)}{metric}"),
        *(_privacy(found.private) if found.private else []),
        *(
            [("DATA", few_samples_warning(found.samples, is_private=bool(found.private)))]
            if found.samples < SAMPLES_MIN
            else []
        ),
        *([("DATA", found.trouble)] if found.trouble else []),
    ]
    screen.answer(
        {"task": task, **asdict(found)}, "\n".join(f"{label:<10} {text}" for label, text in lines)
    )


def _privacy(found: PrivateTrial) -> list[tuple[str, str]]:
    given = found.settings
    how = "" if found.in_batches else ", since samples go one by one (docs/privacy.md says when)"
    scores = (score(found.metric, value) for value in (found.with_privacy, found.without))
    return [
        (
            "private",
            f"epsilon {given.epsilon:g} for each sample after {count(given.steps)} steps, delta "
            f"{given.delta:g}",
        ),
        (
            "noise",
            f"{found.noise:g} times the clipping norm of {given.clip:g}; sampling rate "
            f"{found.rate:.3g}; learning rate times {found.lr_factor:.2g}",
        ),
        (
            "pace",
            f"{1000 * found.step_s:.1f} ms a step, {found.slower:.1f} times as long as "
            f"without{how}",
        ),
        (
            "trial",
            "after {} steps alone: {} with privacy, {} without".format(count(found.steps), *scores),
        ),
    ]


def _some(names: tuple[str, ...]) -> str:
    more = f" and {len(names) - SHOWN_MAX} more" if len(names) > SHOWN_MAX else ""
    return ", ".join(names[:SHOWN_MAX]) + more
