"""Evaluate and export a node's model, for the node's owner.

The results depend on local data without any noise. A learner therefore has no reference to the
evaluator, and the node filters the results before it acts on them (`ipc/disclosure.py`).
"""

import math
import time
from collections.abc import Callable, Collection
from contextlib import suppress
from pathlib import Path

from safetensors.torch import save
from torch import nn

from p2pnode.config.units import format_size
from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.ipc.codec import PAYLOAD_BYTES_MAX
from p2pnode.ipc.messages import Evaluation
from p2pnode.ipc.watchdog import Heartbeat
from p2pnode.learning.adapter.layers import Adaptation
from p2pnode.learning.adapter.merging import merged_state
from p2pnode.learning.digest import weights_digest
from p2pnode.learning.files.model_files import save_model
from p2pnode.learning.learner import Learner
from p2pnode.learning.scalars import ScalarsLearner
from p2pnode.protocols.encoding.tensors import Model, named_tensors, state_of
from p2pnode.tasks.evaluation import Score, evaluate_module, find_nonfinite_samples, resolve_metric
from p2pnode.tasks.runner.evaluation_sums import PredictionCollector
from p2pnode.tasks.runner.predecessor import Predecessor, is_better
from p2pnode.tasks.runner.predictor import copy_for_numpy, numpy_dtype
from p2pnode.tasks.runner.start_comparison import StartComparison
from p2pnode.tasks.training.host import TaskHost
from p2pnode.tasks.training.local_data import UnrestrictedData
from p2pnode.tasks.training.local_steps import LocalSteps
from p2pnode.user_code.errors import failure_location


class ModelEvaluator:
    """Evaluates and exports the shared model of `learner`.

    Args:
        learner: Provides the shared model.
        host: Loads that model temporarily.
        data: The task and its data.
        shared_names: The tensors that all members have in common.
        baseline: Trains a copy of the model that never exchanges anything, for comparison.
        heartbeat: Gets a beat after each batch.

    Attributes:
        predecessor: Answers `Predict`, until an evaluation finds the shared model to be better.
    """

    def __init__(
        self,
        learner: Learner,
        host: TaskHost,
        data: UnrestrictedData,
        *,
        shared_names: Collection[str],
        baseline: LocalSteps | None,
        heartbeat: Heartbeat,
    ) -> None:
        self.predecessor: Predecessor | None = None
        self._learner = learner
        self._host = host
        self._data = data
        self._model = data.task.model
        self._shared_names = shared_names
        self._baseline = baseline
        self._heartbeat = heartbeat
        self._has_searched_faulty_samples = False
        self._start: StartComparison | None = None
        self._predictions = PredictionCollector()  # Filled by the last call of `_score`.

    def evaluate(self, steps: int) -> Evaluation:
        """Evaluate on all test data. The baseline first catches up to `steps` local steps."""
        started = time.perf_counter()
        if not len(self._data.test):  # An empty `SampleBuffer`.
            return Evaluation(math.nan, None, None, samples=0, seconds=0.0)
        local_metric = self._score(self._model)[1] if self._learner.has_local_model else None
        warnings: list[str] = []
        named: dict[str, float] = {}
        with self._host.holding(self._learner.shared_weights(), is_shared=True):
            loss, metric = self._score(self._model, warnings.append, named.update)
            if not math.isfinite(loss) and not self._has_searched_faulty_samples:
                self._skip_faulty_samples()
                loss, metric = self._score(self._model, report=named.update)
            predictions = self._predictions  # Evaluating the baseline replaces them.
            digest = weights_digest(state_of(self._model, self._shared_names))
            alone_metric = self._baseline_metric(steps)
        test = self._data.test
        samples = len(test) - len(test.left_out)
        sums = predictions.sums(loss=loss, count=samples)
        worse_than_start = self._compare_with_start((loss, metric), samples)
        self._compare_with_predecessor((loss, metric))
        return Evaluation(
            test_loss=loss,
            test_metric=metric,
            alone_metric=alone_metric,
            samples=samples,
            seconds=time.perf_counter() - started,
            trouble=test.trouble or next(iter(warnings), ""),
            local_metric=local_metric,
            reported=tuple(named.items()),
            sums=tuple((name, tuple(values)) for name, values in sums.items()),
            model=digest,
            worse_than_start=worse_than_start,
            previous_run=self.previous_run,
            would_forget=self._learner.would_forget(predictions.count_classes()),
        )

    @property
    def previous_run(self) -> str:
        """The label of the predecessor's run, or an empty string."""
        return "" if self.predecessor is None else self.predecessor.run

    def _compare_with_predecessor(self, score: Score) -> None:
        old = self.predecessor
        if old is None or not self._learner.has_seen(old.members):
            return
        is_share = resolve_metric(self._data.task).percent
        if is_better(score, self._score(old.model), is_share=is_share):
            self.predecessor = None

    def _compare_with_start(self, score: Score, samples: int) -> str:
        """Only `scalars` mode has no rule that drops or refuses harmful steps."""
        learner = self._learner
        if not isinstance(learner, ScalarsLearner):
            return ""
        if self._start is None:
            initial = score
            if learner.model.counts:
                with self._host.holding(learner.scorer.initial_weights()):
                    initial = self._score(self._model)
            self._start = StartComparison(initial, resolve_metric(self._data.task))
        return self._start.update(score, samples=samples)

    def export(self, path: Path, metadata: dict[str, str]) -> None:
        """Write the shared model to `path`, or raise ConfigError."""
        with self._host.holding(self._learner.shared_weights(), is_shared=True):
            save_model(self._model, path, metadata)

    def encode_weights(self, adaptation: Adaptation | None) -> bytes:
        """Return the shared model's whole `state_dict` as safetensors, or raise ConfigError."""
        with self._host.holding(self._learner.shared_weights(), is_shared=True):
            state: Model = dict(named_tensors(self._model))
            if adaptation is not None:
                state = merged_state(self._model, adaptation)
            size = sum(value.numel() * numpy_dtype(value).itemsize for value in state.values())
            if size > PAYLOAD_BYTES_MAX:
                raise ConfigError(
                    f"the model exceeds {format_size(PAYLOAD_BYTES_MAX)}, the limit for weights "
                    "in memory",
                    "use export",
                    code=ErrorCode.MODEL_EXCEEDS_LIMITS,
                )
            # Copies, because safetensors refuses tensors that share memory.
            return save({name: copy_for_numpy(value) for name, value in state.items()})

    def _score(
        self,
        model: nn.Module,
        warn: Callable[[str], None] = lambda warning: None,
        report: Callable[[dict[str, float]], None] = lambda values: None,
    ) -> tuple[float, float | None]:
        data = self._data

        def score() -> tuple[float, float | None]:
            self._predictions = PredictionCollector()
            beat = self._heartbeat.beat
            observe = self._predictions.add
            return evaluate_module(
                data.task, model, data.test, beat, warn, report=report, observe=observe
            )

        with suppress(IndexError):  # A label or a token id is out of range.
            return score()
        self._skip_faulty_samples()
        try:
            return score()
        except IndexError as error:
            self._predictions = PredictionCollector()
            warn(f"the evaluation failed {failure_location(error)}")
            return math.nan, None

    def _skip_faulty_samples(self) -> None:
        # Search only once: if the loss is still not finite afterwards, the model is at fault.
        self._has_searched_faulty_samples = True
        test = self._data.test
        faulty = find_nonfinite_samples(
            self._data.task, self._model, test, range(len(test)), self._heartbeat.beat
        )
        test.keep_all()
        test.leave_out(faulty)

    def _baseline_metric(self, steps: int) -> float | None:
        baseline = self._baseline
        if baseline is None:
            return None
        if baseline.steps < steps:
            baseline.learn(steps - baseline.steps, baseline.steps)
        if baseline.steps != steps:
            return None  # It was interrupted, so the comparison would be unfair.
        return self._score(baseline.model)[1]
