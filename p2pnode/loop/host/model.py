"""A training loop's model, as the learner sees it.

The learner works on the `SharedParameters` inside `LoopModel.exchange`. In a distributed job,
`RankSync` then repeats its changes on all ranks.
"""

import copy
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager

import torch
from torch import Tensor, nn

from p2pnode.learning.changes import Changes
from p2pnode.learning.files.checkpoint_file import CheckpointFile
from p2pnode.learning.files.model_files import ModelLayout
from p2pnode.learning.forward import call_model, evaluating, holding
from p2pnode.learning.hooks.last_layer import LastLayer
from p2pnode.learning.hooks.optimizer_hook import Correction, OptimizerHook
from p2pnode.learning.random_state import keeping_random_state
from p2pnode.learning.refit.averages import Averages
from p2pnode.learning.running_statistics import RunningStatistics
from p2pnode.loop.distributed.ranks import Ranks
from p2pnode.loop.host.batch_statistics import using_batch_statistics
from p2pnode.loop.host.input_capture import InputCapture
from p2pnode.loop.host.losses import RecentLosses
from p2pnode.loop.host.parameters import SharedParameters
from p2pnode.loop.host.rank_sync import RankSync
from p2pnode.loop.host.refit_source import LoopRefitSource
from p2pnode.loop.host.unshared import UnsharedTensors
from p2pnode.protocols.api.jobs import PooledStatistics
from p2pnode.protocols.encoding import tensors
from p2pnode.protocols.encoding.streamed import StreamedModel
from p2pnode.protocols.encoding.tensors import Model
from p2pnode.protocols.sparse.sync_interval import PLANNED_ROUNDS, count_fragments
from p2pnode.signals import deferring_handlers

RANK_SYNC_INTERVAL = 10  # Steps between two exchanges, each of which takes collective calls.


class LoopModel:
    """The model of a training loop.

    Args:
        model: The model that the loop trains.
        names: Names of the parameters that are shared with peers.
        ranks: The processes of a distributed job, or None for a single process.
        buffer_names: The result of `shared_buffer_names`.

    Attributes:
        unshared: The tensors that peers never receive. Copy them between two steps.
        statistics: The running statistics that members pool.
        averages: The other tensors that they pool.
        optimizers: Sees the optimizer steps from the first `step` until `end`.
        last_layer: Sees the linear layer that the model calls last.
        refit_source: Keeps some batches, for a refit of that layer.
        on_given_up: Called when the local progress is discarded.
        steps: Number of optimizer steps so far.
        thread: The thread that has taken the last step.
        has_stepped: True once `step` has been called.
        layout: The model's, at `join`.
        has_ended: True once the loop has left the swarm.
        is_evaluating: True inside `holding`, where the user's `evaluate` runs.
        sync_interval: In a distributed job, the steps between two exchanges.

    Raises:
        ConfigError: A shared parameter is float64 or complex.
    """

    def __init__(
        self,
        model: nn.Module,
        names: frozenset[str],
        ranks: Ranks | None = None,
        *,
        buffer_names: frozenset[str] = frozenset(),
    ) -> None:
        self.model = model
        self.names = names
        self.ranks = ranks
        self.parameters = SharedParameters(model, names, ranks)
        self.unshared = UnsharedTensors(model, names, ranks)
        self.statistics = RunningStatistics(model, buffer_names)
        self.averages = Averages(
            model,
            buffer_names - self.statistics.names,
            has_local_layers=bool(self.unshared.local_names),
        )
        self.optimizers = OptimizerHook(model, names)
        self.last_layer = LastLayer(model, names)
        self.refit_source = LoopRefitSource(model, names, self.last_layer, self._serving)
        self.on_given_up: Callable[[], None] = lambda: None
        self.losses = RecentLosses()
        self.steps = 0
        self.thread = threading.current_thread()
        self.has_stepped = False
        self.layout = ModelLayout.of(model)
        self.has_ended = False
        self.is_evaluating = False
        self.sync_interval = 1 if ranks is None else RANK_SYNC_INTERVAL
        self._capture = InputCapture(model)
        self._hooks: ExitStack | None = None
        self._sync = None if ranks is None else RankSync(ranks, self.parameters, self.unshared)

    def begin(self, load: Callable[[], None] | None, *, steps: int, plan: int) -> None:
        """Continue after `steps` steps, with the weights that rank 0 loads; see `exchange`."""
        self.steps = steps
        self.exchange(load)
        self.follow_statistics()
        self.optimizers.begin_at(steps)
        if plan:
            parameters = sum(value.numel() for value in self.parameters.live().values())
            fragments = PLANNED_ROUNDS * count_fragments(parameters, plan)
            self.sync_interval = min(self.sync_interval, max(1, plan // fragments))

    def go_to(self, step: int) -> None:
        """Change the step count without training."""
        self.steps = step

    def step(self, loss: Tensor | float | None) -> None:
        """Count an optimizer step."""
        self.steps += 1
        self.thread = threading.current_thread()
        self.has_stepped = True
        if self._sync is None:
            self._capture.after_step()
        if not self.has_ended:
            self.last_layer.resume()
            self.refit_source.after_step()
            self.averages.after_step()
            self._hooks = self._hooks or self.optimizers.install()
            self.optimizers.count_loop_step()
        self.parameters.masters.after_step()
        if loss is not None:
            self.losses.add(loss)

    def exchange(self, work: Callable[[], None] | None) -> None:
        """Let the `work` of rank 0, if it has any, change the model. This is a collective call.

        Raises:
            ConfigError: The model was cast to float64, or a parameter was unfrozen.
        """
        has_work = work is not None
        if not (has_work if self.ranks is None else self.ranks.broadcast_int(int(has_work))):
            return
        self.parameters.check_dtypes()
        self.parameters.check_not_unfrozen(self.unshared.local_names)
        self._follow_model()
        with deferring_handlers():
            if self._sync is not None:
                self._sync.exchange(work or (lambda: None))
                if self._sync.has_correction():
                    self.optimizers.correct(Correction())  # The new one needs its memory.
                    self.optimizers.correct(self._sync.broadcast_correction())
            elif work is not None:
                work()
        self.follow_statistics()

    def end(self, *, collective: bool = True) -> Model:
        """Stop changing the model.

        Args:
            collective: Whether all ranks make this call at the same step.

        Returns:
            The final weights, which are the parameters themselves unless the model is sharded.
            Empty if the layers have changed, or if it is sharded and the call is not collective.
        """
        parameters = self.parameters
        self._capture.close()
        self.last_layer.close()
        self.refit_source.pause()
        if self._hooks is not None:
            self._hooks.close()
        self._follow_model()
        is_readable = parameters.gather_final(collective=collective)
        if is_readable and not self.has_ended:
            self.unshared.gather()
        self.has_ended = True
        self.optimizers.correct(Correction())
        if self._sync is not None:
            self._sync.drop_correction()
        return parameters.live() if parameters.gathered is None else parameters.gathered

    def load_final(self, checkpoint: CheckpointFile | None, *, steps: int) -> None:
        """End with the model in rank 0's `checkpoint`. This is a collective call."""
        final = None
        if checkpoint is not None:
            final = StreamedModel({name: checkpoint.source(f"model.{name}") for name in self.names})
        self.end()  # No update may reach the model from now on.
        self.parameters.load(final)
        self.unshared.restore(checkpoint)
        self.steps = steps

    def load_statistics(self) -> None:
        """Load the latest running statistics. This is a collective call."""
        self.statistics.load(self._of_rank_zero(self.statistics.pooled))

    def follow_statistics(self) -> None:
        """Freeze the running statistics once the swarm has. This is a collective call."""
        if self.statistics.channels and not self.has_ended:
            self.statistics.follow(self._of_rank_zero(self.statistics.pooled))

    def _of_rank_zero(self, pooled: PooledStatistics) -> PooledStatistics:
        if self._sync is None:
            return pooled
        return self._sync.statistics_of_rank_zero(self.statistics, pooled)

    def _follow_model(self) -> None:
        self.parameters.follow_model()
        self.optimizers.follow_model()

    # Called by the learner

    def correct(self, correction: Correction) -> None:
        """See `Host.correct`. All ranks begin at the same step, and with the same values."""
        if self.has_ended:
            return
        if self._sync is None:
            self.optimizers.correct(correction)
        else:
            self._sync.request_correction(correction)

    def add_changes(self, changes: Changes) -> None:
        """Add changes to some of the weights; see `SharedParameters.add`."""
        if self._sync is not None:
            self._sync.request_changes(changes)
        elif changes and not self.has_ended:
            self.parameters.add(changes)

    def replace(self, state: Model) -> None:
        """Replace the weights, and the unshared parameters that are not finite."""
        if self._sync is not None:
            self._sync.request_replacement(state)
        elif not self.has_ended:
            self.parameters.load(state)
            self.unshared.repair()

    @contextmanager
    def holding(self, state: Model, *, is_evaluated: bool = False) -> Iterator[None]:
        """See `SharedParameters.holding`. Forward passes in it don't count as training inputs."""
        self._capture.close()  # The next step installs its hook again.
        self.is_evaluating = True
        try:
            with self.parameters.holding(state, is_evaluated=is_evaluated):
                yield
        finally:
            self.is_evaluating = False

    @contextmanager
    def _serving(self, state: Model) -> Iterator[None]:
        """Run the model as the shared model `state`, and leave no trace in it."""
        attributes = [(layer, dict(vars(layer))) for layer in self.model.modules()]
        try:
            with (
                keeping_random_state(self.model),
                torch.no_grad(),
                self.holding(state, is_evaluated=True),
            ):
                self.statistics.load(self.statistics.pooled)
                yield
        finally:
            for layer, values in attributes:  # Such as the state of a recurrent network.
                vars(layer).update(values)

    def copy_forward(self) -> Callable[[Model], object] | None:
        """Return a function that computes the outputs of given weights for the captured inputs.

        It runs on a copy of the model, which it may change. Frozen parameters are not copied.
        It normalizes as in training.

        Returns:
            None if no inputs were captured, or if the model cannot be copied.
        """
        if self._capture.inputs is None:
            return None
        frozen = {
            id(value): value
            for name, value in tensors.parameters_of(self.model).items()
            if name not in self.names and name not in self.unshared.local_names
        }
        try:
            twin = copy.deepcopy(tensors.unwrapped(self.model), memo=frozen)
        except Exception:  # A model may hold anything: a lock, a file, a tensor with its graph.
            return None
        normalization = using_batch_statistics(twin)

        def outputs(state: Model) -> object:
            with normalization, evaluating(twin), holding(twin, state):
                return call_model(twin, self._capture.inputs)

        return outputs
