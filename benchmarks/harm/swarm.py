"""Runs a situation with a forked script and a node for each member, and scores the saved files."""

from __future__ import annotations

import json
import logging
import multiprocessing
import tempfile
from collections.abc import Sequence
from contextlib import ExitStack
from pathlib import Path

import torch
from safetensors.torch import load_file

from benchmarks.common.meeting import LOOPBACK
from benchmarks.epochs.member import Clock, Member
from benchmarks.epochs.report import LOOPBACK_WARNING, WARNINGS
from benchmarks.epochs.sites import Sites
from benchmarks.epochs.swarm import Forks
from benchmarks.harm.script import FIGURES_FILE, MODEL_FILE, Script
from benchmarks.harm.situations import Event, Situation
from benchmarks.store import Record

OPEN_ENDED_STEP_S = 0.02  # Rounds of an open-ended run follow the clock, so its steps are padded.
REFUSED_EVENTS = (Event.HIGH_RATE, Event.UNSCALED_INPUTS)
REFUSAL_PATIENCE_S = 5.0

log = logging.getLogger(__name__)


def train_together(
    situation: Situation, sites: Sites, *, seed: int, honest: int, has_rules: bool = True
) -> Record:
    """Return the figures of one run, whose first `honest` members are scored.

    Raises:
        RuntimeError: A member has failed, or the run takes too long.
    """
    model = situation.workload.model()
    figures: Record = {"refused": [], "dropped_rounds": [0] * len(sites.training)}
    scores = []
    files = set()
    with tempfile.TemporaryDirectory() as root:
        directories = [Path(root, f"member{index}") for index in range(len(sites.training))]
        warnings = _run_scripts(situation, sites, directories, seed=seed, has_rules=has_rules)
        for index, directory in enumerate(directories):
            if not (directory / MODEL_FILE).exists():
                figures["refused"].append(index)
                continue
            saved = json.loads((directory / FIGURES_FILE).read_text("utf-8"))
            figures["dropped_rounds"][index] = saved["dropped_rounds"]
            files.add((directory / MODEL_FILE).read_bytes())
            if index < honest:
                model.load_state_dict(load_file(directory / MODEL_FILE))
                scores.append(situation.workload.score(model, sites.test))
    return {"worst_member": min(scores), "models": len(files), **figures, "warnings": warnings}


def _run_scripts(
    situation: Situation, sites: Sites, directories: Sequence[Path], *, seed: int, has_rules: bool
) -> list[str]:
    """Start member 0, and then the others with its invitation. Return their warnings."""
    barrier = multiprocessing.get_context("fork").Barrier(len(directories))
    config = LOOPBACK if has_rules else LOOPBACK | {"sparse.check_setup": False}
    expects_refusal = has_rules and situation.event in REFUSED_EVENTS
    with ExitStack() as stack:
        forks = Forks(stack)
        invitation = None
        for index, directory in enumerate(directories):
            member = Member(
                workload=situation.workload,
                training=sites.training[index],
                validation=None,
                arguments={
                    "min_members": len(directories) - (expects_refusal and situation.is_planned),
                    "patience_s": REFUSAL_PATIENCE_S if expects_refusal else None,
                    "invitation": invitation,
                    "data_dir": directory / "node",
                    "config": config | {"name": directory.name},
                },
                directory=directory,
                clock=Clock(0.0 if situation.is_planned else OPEN_ENDED_STEP_S),
            )
            event = situation.event if directory == directories[-1] else None
            script = Script(situation=situation, event=event, has_rules=has_rules, barrier=barrier)
            model = situation.workload.initial_model(seed)
            torch.manual_seed(100 * seed + index)
            forks.start(script, model, member)
            invitation = invitation or forks.wait_for_invitation()
        results = forks.wait_for_results()
    warnings = []
    for directory, result in zip(directories, results, strict=True):
        for line in result.printed:
            log.info("%s: %s", directory.name, line)
            if line.startswith(WARNINGS) and LOOPBACK_WARNING not in line:
                warnings.append(f"{directory.name}: {line}")
    return warnings
