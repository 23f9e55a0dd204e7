"""Privacy budget of a node: all noisy steps that it has ever made, and their epsilon by
dp-accounting.

Owns the file with these steps, and the choice of the noise. Must never let the result of a step
leave the trainer before the file has the step: callers `save` first. Source: Rényi accounting of
the sampled Gaussian mechanism, Mironov et al. 2019, arXiv 1908.10530.
"""

from __future__ import annotations

import json
import logging
import time
from bisect import bisect_left
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import astuple
from functools import lru_cache
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from p2pnode.config.privacy import EPSILON_MAX, Private
from p2pnode.errors import ConfigError, DiskError
from p2pnode.protocols.api.jobs import (
    HISTORY_MAX,
    NOISE_UNIT,
    RATE_UNIT,
    AccountPrivacy,
    NoisySteps,
    PrivacySpent,
    compact_history,
    count_steps,
    merge_histories,
)
from p2pnode.storage.checksums import add_checksum, remove_checksum
from p2pnode.storage.directory import BUDGET_FILE, BUDGET_TRANSFER_FILE
from p2pnode.storage.durable import write_atomically
from p2pnode.training.checkpoint_file import CheckpointFile
from p2pnode.training.messages import TrainerSettings

# Three digits, from 0.1 to 999.
NOISES = [digits * 10**zeros for zeros in range(4) for digits in range(100, 1000)]
# By name: steps that a backup lacks are counted exactly if they are heard of within so many starts
# (guess).
STARTS_KEPT = 8
WAS_PRIVATE = (
    "the node in {} was private, and now isn't; set private again, or take a new data directory."
)
CHECKPOINT_KEY = "private"  # in a checkpoint's state: the steps that its model has seen, at least


@lru_cache(4 * HISTORY_MAX)
def _one_step(rate: int, noise: int) -> Any:
    """Return an accountant of one step."""
    import dp_accounting as dp

    # It warns of each order that it leaves out, which only raises epsilon.
    logging.getLogger("absl").setLevel(logging.ERROR)
    return dp.rdp.RdpAccountant().compose(
        dp.PoissonSampledDpEvent(rate / RATE_UNIT, dp.GaussianDpEvent(noise / NOISE_UNIT))
    )


def compute_epsilon(history: Iterable[NoisySteps], delta: float) -> float:
    """Return the epsilon of these steps, `EPSILON_MAX` at most."""
    from dp_accounting import rdp

    parts = [(_one_step(one.rate, one.noise), one.steps) for one in history]
    if not parts:
        return 0.0
    return min(
        EPSILON_MAX,
        float(
            rdp.compute_epsilon(
                parts[0][0].orders, sum(one.rdp * steps for one, steps in parts), delta
            )[0]
        ),
    )


def open_budget(
    private: Private | None, directory: Path, settings: TrainerSettings
) -> Budget | None:
    """Return the budget of the node in `directory`; None without `private`.

    Raises ConfigError if the node was private and isn't now, or the other way round: one model
    can't be both.
    """
    kept = None
    steps = 0
    path = directory / BUDGET_FILE
    with suppress(ConfigError):  # the code that needs this file reports its faults
        if settings.resume is not None:
            saved = CheckpointFile(settings.resume)
            kept = saved.state.get(CHECKPOINT_KEY)
            steps = saved.steps
    if private is None:
        if kept is not None or path.exists():
            raise ConfigError(WAS_PRIVATE.format(directory))
        return None
    if kept is None and (steps or (settings.has_run and not path.exists())):
        raise ConfigError(
            f"the node in {directory} has trained without privacy; take a new data directory for "
            "a private node."
        )
    return Budget(private, path, kept or ())


class Budget:
    """Budget in the file `path`; None: in memory only.

    `at_least`: the rows of a checkpoint. Raises ConfigError.
    """

    def __init__(
        self, private: Private, path: Path | None = None, at_least: Iterable[list[int]] = ()
    ) -> None:
        if missing := [name for name in ("opacus", "dp_accounting") if find_spec(name) is None]:
            raise ConfigError(
                f"private training needs {' and '.join(missing)}; run: pip install "
                "'p2pnode[private]'"
            )
        self.private = private
        self._path = path
        self._saved: dict[str, Any] = {
            "epsilon": 0.0,
            "limit": private.epsilon,
            "delta": private.delta,
            "history": [],
        }
        try:
            if path is not None and path.exists():
                self._saved = json.loads(remove_checksum(BUDGET_FILE, path.read_bytes()))
        except (OSError, ValueError) as error:
            raise ConfigError(
                f"{path} can't be read ({error}); remove it, and peers will tell what was spent."
            ) from None
        if path is not None and self._saved["limit"] < EPSILON_MAX == private.epsilon:
            raise ConfigError(WAS_PRIVATE.format(path.parent))
        history = merge_histories(
            *(
                tuple(NoisySteps(*row) for row in rows)
                for rows in (self._saved["history"], at_least)
            )
        )
        starts = sorted({0, *(one.start for one in history)})
        self.history = compact_history(history, starts[-STARTS_KEPT:][0])
        # As of `NoisySteps`; clocks can go back.
        self.start = max(time.time_ns() // 1000, starts[-1] + 1)
        self._noises: dict[int, int] = {}  # by rate

    @property
    def rows(self) -> list[list[int]]:
        """All steps, as JSON."""
        return [list(astuple(one)) for one in self.history]

    @property
    def epsilon(self) -> float:
        """Epsilon of all steps; `EPSILON_MAX` if they are too many kinds for a record."""
        return (
            compute_epsilon(self.history, self.private.delta)
            if len(self.history) <= HISTORY_MAX
            else EPSILON_MAX
        )

    @property
    def _is_handed_on(self) -> bool:
        return self._path is not None and self._path.with_name(BUDGET_TRANSFER_FILE).exists()

    def noise_for(self, rate: int) -> int:
        """Return the least noise with which all remaining steps at this sampling `rate` fit the
        budget; 0 if it is spent.
        """
        left = self.private.steps - count_steps(self.history)
        history = self.history
        private = self.private
        if left <= 0 or len(history) >= HISTORY_MAX or self._is_handed_on:
            return 0
        if rate not in self._noises:
            at = bisect_left(
                NOISES,
                True,
                key=lambda noise: (
                    compute_epsilon((*history, NoisySteps(rate, noise, left)), private.delta)
                    <= private.epsilon
                ),
            )
            self._noises = {rate: NOISES[at] if at < len(NOISES) else 0}
        return self._noises[rate]

    def spend(self, rate: int, noise: int) -> None:
        """Count one step."""
        self.history = compact_history((*self.history, NoisySteps(rate, noise, 1, self.start)), 0)

    def save(self, *, always: bool = False) -> None:
        """Make the steps so far durable. `always`: also if there are none. Raises DiskError."""
        state = {
            "epsilon": self.epsilon,
            "limit": self.private.epsilon,
            "delta": self.private.delta,
            "history": self.rows,
        }
        if self._path is not None and (
            state != self._saved or (always and not self._path.exists())
        ):
            try:
                write_atomically(self._path, add_checksum(BUDGET_FILE, json.dumps(state)))
            except OSError as error:
                raise DiskError(
                    f"the privacy budget can't be kept in {self._path}: {error}; make room there."
                ) from None
            self._saved = state

    def spent(self, asked: AccountPrivacy | None = None, rate: int = 0) -> PrivacySpent:
        """Save the steps, and return them with their epsilon.

        `rate`: of the next step; 0: its noise isn't ours to choose.
        """
        if (
            asked is not None
            and (history := merge_histories(self.history, asked.reported)) != self.history
        ):
            self.history = history
            self._noises = {}
        self.save(always=asked is not None)
        history = self.history
        private = self.private
        epsilon = self.epsilon
        is_over = (
            not self.noise_for(rate) if rate else epsilon > private.epsilon or self._is_handed_on
        )
        return PrivacySpent(
            history[:HISTORY_MAX], epsilon, private.epsilon, private.delta, is_over, private.steps
        )
