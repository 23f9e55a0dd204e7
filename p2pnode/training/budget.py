"""Privacy budget of a node: all noisy steps that it has ever made, and their epsilon by dp-accounting.

Owns the file with these steps, and the choice of the noise. Must never let the result of a step leave the trainer before the
file has the step: callers `save` first. Source: Rényi accounting of the sampled Gaussian mechanism, Mironov et al. 2019, arXiv
1908.10530.
"""

from __future__ import annotations

import json
import logging
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable
from functools import lru_cache
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from p2pnode.errors import ConfigError, DiskError
from p2pnode.private import EPSILON_MAX, Private
from p2pnode.protocols.api.jobs import HISTORY_MAX, NOISE_UNIT, RATE_UNIT, Account, NoisySteps, Spent, counted, history_of
from p2pnode.storage.durable import add_checksum, remove_checksum, write_whole
from p2pnode.storage.folder import BUDGET_FILE
from p2pnode.training.model_files import CheckpointFile

NOISES = [digits * 10**zeros for zeros in range(4) for digits in range(100, 1000)]  # three digits, from 0.1 to 999
KEY = "private"  # in a checkpoint's state: the steps that its model has seen, at least


@lru_cache(4 * HISTORY_MAX)
def _one_step(rate: int, noise: int) -> Any:
    """Return an accountant of one step."""
    import dp_accounting as dp

    logging.getLogger("absl").setLevel(logging.ERROR)  # it warns of each order that it leaves out, which only raises epsilon
    return dp.rdp.RdpAccountant().compose(dp.PoissonSampledDpEvent(rate / RATE_UNIT, dp.GaussianDpEvent(noise / NOISE_UNIT)))


def epsilon_of(history: Iterable[NoisySteps], delta: float) -> float:
    """Return the epsilon of these steps, `EPSILON_MAX` at most."""
    from dp_accounting.rdp import compute_epsilon

    parts = [(_one_step(one.rate, one.noise), one.steps) for one in history]
    if not parts:
        return 0.0
    return min(EPSILON_MAX, float(compute_epsilon(parts[0][0].orders, sum(one.rdp * steps for one, steps in parts), delta)[0]))


def open_budget(private: Private | None, folder: Path, resume: Path | None) -> Budget | None:
    """Return the budget of the node in `folder`; None without `private`. `resume`: its checkpoint.

    Raises ConfigError if the node was private and isn't now, or the other way round: one model can't be both.
    """
    try:
        saved = None if resume is None else CheckpointFile(resume)
        kept, steps = (saved.state.get(KEY), saved.steps) if saved else (None, 0)
    except ConfigError:  # the code that needs this file reports its faults
        kept, steps = None, 0
    if private is None:
        if kept is not None or (folder / BUDGET_FILE).exists():
            raise ConfigError(f"the node in {folder} was private, and now isn't; set private again, or take a new data folder.")
        return None
    if kept is None and steps:
        raise ConfigError(f"the model in {folder} was trained without privacy; take a new data folder for a private node.")
    return Budget(private, folder / BUDGET_FILE, kept or ())


class Budget:
    """Budget in the file `path`; None: in memory only. `at_least`: the rows of a checkpoint. Raises ConfigError.

    `counts`: steps by sampling rate and noise, in the units of `NoisySteps`.
    """

    def __init__(self, private: Private, path: Path | None = None, at_least: Iterable[list[int]] = ()) -> None:
        if missing := [name for name in ("opacus", "dp_accounting") if find_spec(name) is None]:
            raise ConfigError(f"private training needs {' and '.join(missing)}; run: pip install 'p2pnode[private]'")
        self.private, self._path = private, path
        self._saved: dict[str, Any] = {"history": [], "start": 0, "missed": []}
        try:
            if path is not None and path.exists():
                self._saved = json.loads(remove_checksum(BUDGET_FILE, path.read_bytes()))
        except (OSError, ValueError) as error:
            raise ConfigError(f"{path} can't be read ({error}); remove it, and peers will tell what was spent.") from None
        self.counts = _counts(self._saved["history"]) | _counts(at_least)
        self._start, self._missed = self._saved["start"], _counts(self._saved["missed"])
        self._noises: dict[int, int] = {}  # by rate

    @property
    def rows(self) -> list[list[int]]:
        """Rate, noise and number of all steps, as JSON."""
        return _rows(self.counts)

    def noise_for(self, rate: int) -> int:
        """Return the least noise with which all remaining steps at this sampling `rate` fit the budget; 0 if it is spent."""
        left, history, private = self.private.steps - self.counts.total(), history_of(self.counts), self.private
        if left <= 0 or len(history) >= HISTORY_MAX:
            return 0
        if rate not in self._noises:
            at = bisect_left(NOISES, True, key=lambda noise: (
                epsilon_of((*history, NoisySteps(rate, noise, left)), private.delta) <= private.epsilon))  # fmt: skip
            self._noises = {rate: NOISES[at] if at < len(NOISES) else 0}
        return self._noises[rate]

    def _add(self, missed: Account) -> None:
        """Count the steps that only peers knew of; a repeated request counts once."""
        known = self._missed if missed.start == self._start else Counter()
        if new := counted(missed.missed) - known:
            self.counts += new
            self._start, self._missed, self._noises = missed.start, known + new, {}

    def save(self) -> None:
        """Make the steps so far durable. Raises DiskError."""
        state = {"history": self.rows, "start": self._start, "missed": _rows(self._missed)}
        if self._path is not None and state != self._saved:
            try:
                write_whole(self._path, add_checksum(BUDGET_FILE, json.dumps(state)))
            except OSError as error:
                raise DiskError(f"the privacy budget can't be kept in {self._path}: {error}; make room there.") from None
            self._saved = state

    def spent(self, missed: Account | None = None, rate: int = 0) -> Spent:
        """Save the steps, and return them with their epsilon. `rate`: of the next step; 0: its noise isn't ours to choose."""
        if missed is not None:
            self._add(missed)
        self.save()
        history, private = history_of(self.counts), self.private
        epsilon = epsilon_of(history, private.delta) if len(history) <= HISTORY_MAX else EPSILON_MAX
        is_over = not self.noise_for(rate) if rate else epsilon > private.epsilon
        return Spent(history[:HISTORY_MAX], epsilon, private.epsilon, private.delta, is_over)


def _counts(rows: Iterable[list[int]]) -> Counter[tuple[int, int]]:
    return counted(NoisySteps(*row) for row in rows)


def _rows(counts: Counter[tuple[int, int]]) -> list[list[int]]:
    return [[one.rate, one.noise, one.steps] for one in history_of(counts)]
