"""One launcher runs a workload in virtual time and in real processes, and scores its files."""

import math
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from safetensors.torch import load_file, save_file
from torch import nn

from benchmarks.common.jobs import Job, Measurement, run_jobs
from benchmarks.scores.runs import IID, WITH_ADAM
from benchmarks.workloads import launcher, member, report
from benchmarks.workloads.launcher import Launch
from benchmarks.workloads.member import Clock, Member, Start
from benchmarks.workloads.scripts.final_model import SAVED
from benchmarks.workloads.study import ScriptFailed, Study, calm, one_site, restart
from benchmarks.workloads.workload import Links, Workload

PAIR = Workload(
    title="a pair",
    recipe=replace(WITH_ADAM, optimizer=partial(torch.optim.Adam, lr=0.02), epochs=1),
    sites=partial(IID, sizes=(320, 160)),
)
LEARNED = 60  # Percent. Chance is 10.


async def last_file_is_spoiled(study: Study) -> None:
    await calm(study)
    await study.ended(study.sites)
    path = study.machines[-1].directory / SAVED
    save_file({name: value * math.nan for name, value in load_file(path).items()}, path)


def crash(model: nn.Module, member: Member) -> None:
    raise ZeroDivisionError


@pytest.mark.realtime
def test_a_seed_repeats_in_virtual_time() -> None:
    figures = Launch(PAIR, seed=1).run()
    assert figures["worst_file"] > LEARNED
    assert (figures["files"], figures["models"], figures["warnings"]) == (2, 1, [])
    assert figures["own_s"] == pytest.approx(20 * PAIR.step_s, rel=0.01)
    assert Launch(PAIR, seed=1).run() == figures


@pytest.mark.realtime
def test_scores_the_worst_file_of_the_honest_sites() -> None:
    spoiled = replace(PAIR, story=last_file_is_spoiled)
    figures = Launch(spoiled, seed=1).run()
    assert figures["worst_file"] < 15
    assert math.isnan(figures["loss"])
    assert figures["models"] == 2
    assert Launch(replace(spoiled, has_culprit=True), seed=1).run()["worst_file"] > LEARNED


@pytest.mark.realtime
def test_a_run_takes_as_long_as_its_uploads() -> None:
    figures = Launch(replace(PAIR, links=Links(mbit=[8], parameters=10**7)), seed=1).run()
    assert figures["seconds"] > figures["sent_mb"] > 5


@pytest.mark.realtime
def test_a_failing_script_fails_the_run() -> None:
    with pytest.raises(ScriptFailed, match="ZeroDivisionError"):
        Launch(replace(PAIR, story=one_site(Start(event=crash, event_at=0.5))), seed=1).run()


@pytest.mark.realtime
@pytest.mark.usefixtures("empty_cache")
def test_changed_data_get_a_row_of_their_own() -> None:
    figures = launcher.measure(replace(PAIR, change=lambda data: (-data[0], data[1])), seed=1)
    assert figures["worst_file"] > LEARNED
    assert figures["new_data"]["worst_file"] < 15 < figures["new_data"]["best_alone"]
    assert "below best alone" in report.score_table({"pair": [figures]}).splitlines()[-1]


@pytest.mark.long
def test_real_processes_save_one_file_after_a_restart() -> None:
    workload = replace(PAIR, recipe=replace(PAIR.recipe, epochs=10), story=restart(at=0.3))
    both = Measurement(name="both", run=partial(launcher.cross_check, workload), minutes=1)
    [finished] = run_jobs([Job(both, seed=1)], workers=1)
    for kind in ("real", "virtual"):
        figures = finished.figures[kind]
        assert (figures["files"], figures["models"]) == (2, 1)
        assert figures["worst_file"] > LEARNED


def test_clock_counts_loading_and_validation_but_not_the_end_of_an_epoch(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    slept: list[float] = [100.0]
    sleep: Callable[[float], None] = slept.append
    monkeypatch.setattr(member, "time", SimpleNamespace(monotonic=lambda: sum(slept), sleep=sleep))

    class Epoch:
        def __len__(self) -> int:
            return 2

        def __iter__(self) -> Iterator[str]:
            yield "first"
            sleep(1.0)  # Loading.
            yield "second"
            sleep(50.0)  # Waiting for the other members.

    epoch: Any = Epoch()
    clock = Clock(step_s=0.0)
    for _ in range(2):
        for _ in clock.timed_epoch(epoch):
            clock.end_step()
        sleep(5.0)  # Validation.
    assert (clock.steps, clock.own_s) == (4, 1 + 5 + 1)


def test_clock_pads_steps_and_leaves_out_timed_calls(monkeypatch: pytest.MonkeyPatch) -> None:
    slept: list[float] = [100.0]
    sleep: Callable[[float], None] = slept.append
    monkeypatch.setattr(member, "time", SimpleNamespace(monotonic=lambda: sum(slept), sleep=sleep))
    clock = Clock(step_s=2.0)
    clock.timed(sleep)(5.0)
    for work_s, wait_s in [(1.0, 10.0), (3.0, 4.0)]:
        sleep(work_s)
        clock.end_step()
        clock.timed(sleep)(wait_s)
    assert launcher.time_figures([clock]) == {
        "own_s": 5.0,
        "join_s": 5.0,
        "close_s": 4.0,
        "training_ratio": 15 / 5,
        "total_ratio": 19 / 5,
    }
