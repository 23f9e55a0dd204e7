"""A node's privacy budget: all noisy steps that it has ever taken, and their epsilon.

The only record is one file in the data directory, which all runs share. A step must be in that file
before its result leaves the trainer, so callers `save` first. Epsilon comes from Opacus' Rényi
accounting for the sampled Gaussian mechanism (Mironov et al. 2019, arXiv 1908.10530).
"""

import logging
import warnings
from collections import Counter
from contextlib import suppress
from functools import lru_cache
from importlib import import_module
from pathlib import Path
from typing import Any

from p2pnode.config.privacy import EPSILON_MAX, Private
from p2pnode.errors import ConfigError, DiskError, ErrorCode
from p2pnode.ipc.messages import TrainerSettings
from p2pnode.learning.files.checkpoint_file import CheckpointFile
from p2pnode.paths import exists
from p2pnode.protocols.api.jobs import NoisySteps, PrivacySpent
from p2pnode.storage import documents
from p2pnode.storage.directory import BUDGET_FILE
from p2pnode.storage.runs import data_directory_of

CHECKPOINT_KEY = "private"  # In a checkpoint's state: True if the model was trained privately.
# With Opacus' own Rényi orders, which end at 63, no amount of noise reaches epsilon 0.1.
HIGH_ORDERS = (128, 256, 512)
CALIBRATION_TOLERANCE = 0.001  # The fraction of epsilon that may remain unused.

# The number of steps, by noise multiplier and sampling rate.
History = Counter[tuple[float, float]]


def import_opacus() -> None:
    """Import Opacus, without letting it configure this program's logging.

    Raises:
        ConfigError: It is not installed.
    """
    handler = logging.NullHandler()
    logging.root.addHandler(handler)
    try:
        import_module("opacus")
    except ModuleNotFoundError:
        raise ConfigError(
            "private training needs opacus",
            "run: pip install 'p2pnode[private]'",
            code=ErrorCode.MISSING_PACKAGE,
            subject="private",
        ) from None
    finally:
        logging.root.removeHandler(handler)
    # Epsilon is an upper bound at any order.
    warnings.filterwarnings("ignore", "Optimal order is the", module="opacus")


def _orders() -> list[float]:
    from opacus.accountants import RDPAccountant

    return [*RDPAccountant.DEFAULT_ALPHAS, *HIGH_ORDERS]


@lru_cache(maxsize=1024)
def _divergences_of_step(noise: float, rate: float) -> Any:
    from opacus.accountants.analysis.rdp import compute_rdp

    return compute_rdp(q=rate, noise_multiplier=noise, steps=1, orders=_orders())


def compute_epsilon(history: History, delta: float) -> float:
    """Return the epsilon of these steps.

    This is `RDPAccountant.get_epsilon` with a cache, which makes it fast enough for every step.
    """
    from opacus.accountants.analysis.rdp import get_privacy_spent

    if not history:
        return 0.0
    divergences = sum(_divergences_of_step(*kind) * steps for kind, steps in history.items())
    epsilon, _ = get_privacy_spent(orders=_orders(), rdp=divergences, delta=delta)
    return max(0.0, float(epsilon))


class _ContinuedAccountant:
    """Lets `get_noise_multiplier` plan the steps in `history` after some `earlier` steps."""

    history: list[tuple[float, float, int]]

    def get_epsilon(self, delta: float, earlier: History) -> float:
        [(noise, rate, steps)] = self.history
        return compute_epsilon(earlier + History({(noise, rate): steps}), delta)


class Budget:
    """The limits of a private node, and the steps that it has taken.

    Args:
        private: The limits.
        path: The file that keeps the steps, or None to keep them in memory only.

    Raises:
        ConfigError: Opacus is missing, or the file is damaged.
    """

    def __init__(self, private: Private, path: Path | None = None) -> None:
        import_opacus()
        self.private = private
        self.path = path
        self.history = History() if path is None else _read(path)[0]
        self._saved: History | None = None
        self._noises: dict[float, float] = {}  # The result of `noise_for`, by its last rate.

    @property
    def epsilon(self) -> float:
        """The epsilon of all steps so far, capped at `EPSILON_MAX`."""
        return min(EPSILON_MAX, compute_epsilon(self.history, self.private.delta))

    def recount(self, history: History) -> None:
        """Replace the steps so far with those that a script's own optimizer has counted."""
        self.history = history

    def noise_for(self, rate: float) -> float:
        """Return the noise multiplier that fits all remaining steps into the budget.

        The result is 0 if the budget is spent.
        """
        steps_left = self.private.steps - self.history.total()
        if steps_left <= 0:
            return 0.0
        if rate not in self._noises:
            self._noises = {rate: self._calibrate(rate, steps_left)}
        return self._noises[rate]

    def _calibrate(self, rate: float, steps: int) -> float:
        from opacus.accountants import register_accountant
        from opacus.accountants.utils import get_noise_multiplier

        private = self.private
        tolerance = CALIBRATION_TOLERANCE * private.epsilon
        for noise, _ in self.history:  # An unchanged plan keeps its noise after a restart.
            planned = self.history + History({(noise, rate): steps})
            if 0 <= private.epsilon - compute_epsilon(planned, private.delta) <= tolerance:
                return noise
        if private.epsilon - self.epsilon <= tolerance:
            return 0.0
        register_accountant(__name__, _ContinuedAccountant, force=True)
        try:
            noise = get_noise_multiplier(
                target_epsilon=private.epsilon,
                target_delta=private.delta,
                sample_rate=rate,
                steps=steps,
                accountant=__name__,
                epsilon_tolerance=tolerance,
                earlier=self.history,
            )
        except ValueError:  # No amount of noise is enough.
            return 0.0
        return float(noise)

    def save(self) -> None:
        """Write the steps to disk durably, if they have changed.

        Raises:
            DiskError: The file could not be written.
        """
        if self.path is None or self.history == self._saved:
            return
        state = {
            "epsilon": self.epsilon,
            "limit": self.private.epsilon,
            "delta": self.private.delta,
            "history": [[*kind, steps] for kind, steps in self.history.items()],
        }
        try:
            documents.PRIVACY_BUDGET.write(self.path, state)
        except OSError as error:
            raise DiskError(
                f"the privacy budget can't be written to {self.path}: {error}",
                "free disk space",
                subject=str(self.path),
            ) from None
        self._saved = self.history.copy()

    def spent(self, *, is_over: bool) -> PrivacySpent:
        """Save the steps, and return them with their epsilon. Raises DiskError."""
        self.save()
        return PrivacySpent(
            history=tuple(NoisySteps(*kind, steps) for kind, steps in self.history.items()),
            epsilon=self.epsilon,
            epsilon_max=self.private.epsilon,
            delta=self.private.delta,
            is_over=is_over,
            steps_max=self.private.steps,
        )


def open_budget(
    private: Private | None, directory: Path, settings: TrainerSettings
) -> Budget | None:
    """Return the budget that all runs of a node share, or None if `private` is None.

    `directory` is that of the current run.

    Raises:
        ConfigError: The node has switched between private and ordinary training, has lost its
            limit, or its budget file is damaged or missing.
    """
    directory = data_directory_of(directory)
    path = directory / BUDGET_FILE
    history, limit = _read(path)
    is_model_private = False
    model_steps = 0
    with suppress(ConfigError):  # Resuming reports a damaged checkpoint later.
        if settings.resume is not None:
            checkpoint = CheckpointFile(settings.resume)
            is_model_private = bool(checkpoint.state.get(CHECKPOINT_KEY))
            model_steps = checkpoint.steps

    was_private = is_model_private or bool(history)
    if was_private and (private is None or limit < EPSILON_MAX == private.epsilon):
        raise ConfigError(
            f"the node in {directory} was private, but private is no longer set",
            "set it again",
            "use a new data directory",
            code=ErrorCode.PRIVACY_CHANGED,
            subject="private",
        )
    if private is None:
        path.unlink(missing_ok=True)  # It may remain from a start that took no step.
        return None
    if is_model_private and not exists(path):
        raise _unreadable(path, "it is missing")
    if not is_model_private and (model_steps or (settings.has_run and not exists(path))):
        raise ConfigError(
            f"the node in {directory} has trained without privacy",
            "use a new data directory for a differentially private node",
            code=ErrorCode.PRIVACY_CHANGED,
            subject="private",
        )
    return Budget(private, path)


def _read(path: Path) -> tuple[History, float]:
    """Return the steps in a budget file, and the limit on epsilon when it was written."""
    try:
        state = documents.PRIVACY_BUDGET.read(path)
        history = History({(noise, rate): steps for noise, rate, steps in state["history"]})
        return history, state["limit"]
    except FileNotFoundError:
        return History(), EPSILON_MAX
    except (OSError, ValueError, KeyError) as error:
        raise _unreadable(path, error) from None


def _unreadable(path: Path, reason: object) -> ConfigError:
    return ConfigError(
        f"{path} can't be read ({reason}), and is the only record of the spent privacy budget",
        "restore its newest copy",
        "use a new data directory with a lower epsilon",
        code=ErrorCode.DAMAGED_FILE,
        subject=str(path),
    )
