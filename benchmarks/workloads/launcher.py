"""Runs a workload in virtual time or with real processes, and scores the files that it saves.

In virtual time, only a script's steps and the links take time, and a seed repeats exactly on one
machine. Real processes meet on loopback, and their results depend on the machine's load.
"""

import asyncio
import copy
import importlib
import logging
import math
import multiprocessing
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from functools import partial
from itertools import cycle, islice
from pathlib import Path
from statistics import fmean
from typing import Any
from unittest.mock import patch

import numpy as np
import torch
from torch import nn

from benchmarks import BenchmarkError
from benchmarks.common.data import Pairs
from benchmarks.common.digests import digest
from benchmarks.common.network import BYTES_PER_MBIT
from benchmarks.common.records import Record
from benchmarks.workloads import baselines
from benchmarks.workloads.machines import Machine, RealMachine, VirtualMachine
from benchmarks.workloads.member import Clock, Member, Preempted, Start
from benchmarks.workloads.recipe import Batches, Recipe, member_seed
from benchmarks.workloads.study import ScriptFailed, Study, calm
from benchmarks.workloads.workload import Links, Workload
from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.learning.gradients import GradientCode
from p2pnode.protocols.replication import congestion
from p2pnode.protocols.replication.messages import BATCH_OVERHEAD_BYTES
from p2pnode.protocols.replication.publisher import Publisher
from p2pnode.protocols.sparse import code, sync_interval
from tests.virtual.lab import Lab, run_lab
from tests.virtual.links import Uplink

WARNINGS = ("p2pnode: warning", "p2pnode: error")
LOCAL_INVITATION = "this invitation works only"  # No machine here has a public address.
FLOAT16_BYTES = 2
DIGITS = 4

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class Ending:
    """What a site's latest start has reported."""

    clock: Clock
    dropped_rounds: int
    is_refused: bool


def measure(workload: Workload, seed: int, *, is_real: bool = False) -> Record:
    """Return the figures of `Launch.run`, and beside them those of the baselines."""
    launch = Launch(workload, seed)
    figures = launch.run(is_real=is_real)
    sites = launch.sites.only(workload.honest)
    if not workload.validates:
        sites = replace(sites, validation=[])
    rounds = workload.fedavg_rounds
    if rounds == "same bytes":
        parameters = workload.links.parameters or launch.parameters
        rounds = math.ceil(1e6 * figures["sent_mb"] / (FLOAT16_BYTES * parameters))
    figures["fedavg_rounds"] = rounds or workload.recipe.epochs
    figures |= baselines.measure(workload.recipe, sites, seed, fedavg_rounds=rounds)
    if workload.batches is not Batches.OWN:
        figures["pooled_same_steps"] = baselines.measure_equal(launch.recipes, sites, seed)
    if change := workload.change:
        training = [*sites.training[:-1], change(sites.training[-1])]
        sites = replace(sites, training=training, test=change(sites.test))
        figures["new_data"] |= baselines.measure(workload.recipe, sites, seed, fedavg_rounds=rounds)
    return _rounded({"title": workload.title, **figures})


def cross_check(workload: Workload, seed: int) -> Record:
    """Return the figures of `Launch.run` with real processes, and in virtual time."""
    launch = Launch(workload, seed)
    return {"real": launch.run(is_real=True), "virtual": launch.run()}


class Launch:
    """A workload with the data and the initial weights of one seed."""

    def __init__(self, workload: Workload, seed: int) -> None:
        self._workload = workload
        self._seed = seed
        self._script = importlib.import_module(f"benchmarks.workloads.scripts.{workload.script}")
        self._initial_model = workload.recipe.initial_model(seed)
        self.sites = workload.sites(seed)
        self.parameters = sum(value.numel() for value in self._initial_model.parameters())
        sizes = [len(targets) for _, targets in self.sites.training]
        self.recipes = workload.recipe.for_sites(sizes, workload.batches)
        self._plans = list(map(Recipe.plan, self.recipes, self.sites.training, strict=False))
        self._progress = multiprocessing.RawArray("d", len(self._plans))

    def run(self, *, is_real: bool = False) -> Record:
        """Return the figures that benchmarks/workloads/README.md lists.

        Raises:
            ScriptFailed: A script has failed, hangs, or has not saved its model.
            BenchmarkError: The workload can't run with real processes.
        """
        self._progress[:] = [0.0] * len(self._plans)
        with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
            for name, value in self._workload.patches.items():
                stack.enter_context(patch(name, value))
            if is_real or self._workload.needs_processes:
                return _rounded(self._run_real(Path(directory), stack))
            return _rounded(self._run_virtual(Path(directory), stack))

    def _run_real(self, directory: Path, stack: ExitStack) -> Record:
        if self._workload.links != Links():
            raise BenchmarkError("only virtual time has slow links", "leave out --real")
        machines = [RealMachine(directory, index) for index in range(len(self._plans))]
        for machine in machines:
            stack.callback(machine.kill)
        return asyncio.run(self._conduct(machines))

    def _run_virtual(self, directory: Path, stack: ExitStack) -> Record:
        links = self._workload.links
        update_factor = self._imitate_size(links.parameters, stack) if links.parameters else 1.0
        append = patch.object(Publisher, "append", autospec=True, side_effect=Publisher.append)
        publications = stack.enter_context(append).call_args_list
        figures = {}

        async def scenario(lab: Lab) -> None:
            machines = [VirtualMachine(lab) for _ in self._plans]
            _connect([machine.uplink for machine in machines], links, update_factor)
            if links.gradient_bytes:
                factor = links.gradient_bytes / gradient_bytes(self._workload.recipe.model())
                for machine in machines:
                    machine.uplink.gradient_factor = factor
            figures.update(await self._conduct(machines))
            figures["sent_mb"] = fmean(machine.uplink.sent_bytes for machine in machines) / 1e6

        run_lab(scenario, directory, seed=self._seed)
        layout = code.SparseCode(self.parameters)
        entries = sum(len(call.args[1]) for call in publications) / layout.entry_bytes
        return figures | {"updates": entries / layout.slices / len(self._plans)}

    def _imitate_size(self, parameters: int, stack: ExitStack) -> float:
        """Give the model the fragments of a large one, and return how much larger those are."""
        large_bytes = code.SparseCode(parameters).update_bytes
        fragments = sync_interval.count_fragments(parameters, plan=0)
        stack.enter_context(patch.object(code, "SLICE", math.ceil(self.parameters / fragments)))
        stack.enter_context(patch.object(sync_interval, "FRAGMENTS_MAX", fragments))
        stack.enter_context(patch.object(sync_interval, "FRAGMENT_PARAMETERS_MIN", 1))
        code.SparseCode.named.cache_clear()
        stack.callback(code.SparseCode.named.cache_clear)
        overhead = fragments * (BATCH_OVERHEAD_BYTES + code.HEADER_BYTES)
        factor = large_bytes / (code.SparseCode(self.parameters).update_bytes + overhead)
        for name in ("INITIAL_WINDOW", "WINDOW_MIN", "WINDOW_MAX"):  # They count the small bytes.
            window = math.ceil(getattr(congestion, name) / factor)
            stack.enter_context(patch.object(congestion, name, window))
        return factor

    async def _conduct(self, machines: Sequence[Machine]) -> Record:
        study = Study(machines, lambda *site: partial(self._run_script, *site), self._progress)
        began_at = time.monotonic()
        await self._workload.story(study)
        await study.ended(study.sites)
        seconds = time.monotonic() - began_at
        log.info("\n".join(study.printed))
        endings = [machine.result for machine in machines if machine.result]
        figures = {
            **self._score_files(machines),
            "steps": self._plans,
            "seconds": seconds,
            "refusals": sum(each.is_refused for each in endings),
            "dropped_rounds": sum(each.dropped_rounds for each in endings),
            "warnings": list(filter(_is_warning, study.printed)),
        }
        if self._workload.story is calm and self._workload.script != "open_ended":
            figures |= time_figures([each.clock for each in endings])
        return figures

    def _run_script(
        self, index: int, start: Start, directory: Path, arguments: dict[str, Any]
    ) -> Ending | None:
        workload = self._workload
        settings = {
            "run": "main",
            "min_members": len(self._plans) - workload.spare_members,
            "patience_s": workload.patience_s,
            "config": {**arguments["config"], **workload.config, "serve": start.serves},
        }
        recipe = self.recipes[index]
        if workload.shares_gradients:
            settings |= {"share_gradients": True, "max_grad_norm": recipe.clip_norm}
            recipe = replace(recipe, clip_norm=None)
        slowness = self._relative_step_durations()[index]
        member = Member(
            index=index,
            seed=member_seed(self._seed, index),
            recipe=start.change_recipe(recipe),
            initial_weights=self._initial_model.state_dict(),
            training=copy.deepcopy(self.sites.training[index]),  # An event may change it.
            validation=self.sites.validation[index] if self.sites.validation else None,
            arguments=arguments | settings,
            directory=directory,
            clock=Clock(slowness * workload.step_s, slowness * workload.validation_s),
            start=replace(start, stop_at=min(start.stop_at, workload.stop_at)),
            progress=self._progress,
            closes=workload.stop_at == 1,
        )
        torch.manual_seed(member.seed)
        is_refused = False
        try:
            self._script.train(copy.deepcopy(self._initial_model), member)
        except Preempted:
            if member.closes:
                return None
        except ConfigError as error:
            is_culprit = workload.has_culprit and index == len(self._plans) - 1
            is_refused = is_culprit and error.code is ErrorCode.SETUP_MISMATCH
            if not is_refused:
                raise
        return Ending(
            clock=member.clock, dropped_rounds=member.dropped_rounds, is_refused=is_refused
        )

    def _relative_step_durations(self) -> list[float]:
        slowness = list(islice(cycle(self._workload.slowness), len(self._plans)))
        slowest = np.argmax(np.multiply(self._plans, slowness))
        return [each / slowness[slowest] for each in slowness]

    def _score_files(self, machines: Sequence[Machine]) -> Record:
        models = []
        for machine in machines[self._workload.honest]:
            path = machine.directory / self._script.SAVED
            if path.exists():
                models.append(copy.deepcopy(self._initial_model))
                self._script.load(models[-1], path)
            elif machine.result:
                raise ScriptFailed(f"{machine.name} has ended without saving {path.name}")
        distinct = list({_contents(model): model for model in models}.values())
        weights = digest(*map(_contents, distinct))
        figures: Record = {"files": len(models), "models": len(distinct), "weights": weights}
        if change := self._workload.change:
            figures["new_data"] = self._worst(distinct, change(self.sites.test))
        return self._worst(distinct, self.sites.test) | figures

    def _worst(self, models: Sequence[nn.Module], test: Pairs) -> Record:
        """Unlike `min` and `max`, NumPy doesn't skip NaN."""
        recipe = self._workload.recipe
        return {
            "worst_file": float(np.min([recipe.score(model, test) for model in models])),
            "loss": float(np.max([recipe.held_out_loss(model, test) for model in models])),
        }


def gradient_bytes(model: nn.Module) -> int:
    """Return the size of a model's gradient with `share_gradients`."""
    return GradientCode({name: each.shape for name, each in model.named_parameters()}).size


def _connect(uplinks: Sequence[Uplink], links: Links, update_factor: float) -> None:
    latency_s = links.round_trip_s / 2
    for uplink, mbit in zip(uplinks, cycle(links.mbit)):
        uplink.bytes_per_s = mbit * BYTES_PER_MBIT
        uplink.latency_s = latency_s
        uplink.update_factor = update_factor
    if links.relay_mbit:
        bytes_per_s = links.relay_mbit * BYTES_PER_MBIT
        uplinks[-1].relay = Uplink(address="", bytes_per_s=bytes_per_s, latency_s=latency_s)


def time_figures(clocks: Sequence[Clock]) -> dict[str, float]:
    """Return the durations of a run's phases, and their ratio to the slowest member's own time.

    Training starts when the first member's `join` returns, and ends with the last step of all.
    """
    started_at = min(clock.joined_at for clock in clocks)
    trained_at = max(clock.stepped_at for clock in clocks)
    closed_at = max(clock.closed_at for clock in clocks)
    own_s = max(clock.own_s for clock in clocks)
    return {
        "own_s": own_s,
        "join_s": started_at - max(clock.joining_at for clock in clocks),
        "close_s": closed_at - trained_at,
        "training_ratio": (trained_at - started_at) / own_s,
        "total_ratio": (closed_at - started_at) / own_s,
    }


def _is_warning(line: str) -> bool:
    return any(each in line for each in WARNINGS) and LOCAL_INVITATION not in line


def _contents(model: nn.Module) -> tuple[bytes, ...]:
    return tuple(value.numpy().tobytes() for value in model.state_dict().values())


def _rounded(value: Any) -> Any:
    if isinstance(value, dict):
        return {key: _rounded(each) for key, each in value.items()}
    return round(value, DIGITS) if isinstance(value, float) else value
