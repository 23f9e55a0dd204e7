"""Read a loop's setup during its first steps, and have the node compare it with the run's.

`join` sees neither the optimizer nor the data. The loop never waits for the comparison: the node
withholds its updates meanwhile, and a later step raises the refusal.
"""

from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from typing import Any
from weakref import WeakSet

from torch import Tensor
from torch.optim import Optimizer

from p2pnode.errors import ControlError, NotRunning
from p2pnode.ipc.calls import CheckSetup
from p2pnode.learning.checks import check_optimizer, describe_outsiders, optimized_by
from p2pnode.learning.hooks.rates import read_rate
from p2pnode.learning.hooks.step_hook import StepHook, trains_any
from p2pnode.learning.setup import InputMeter, base_rate, shared_ids
from p2pnode.learning.traits import names_in_data
from p2pnode.loop.host.model import LoopModel
from p2pnode.loop.link.node_process import NodeProcess
from p2pnode.loop.link.waiting import Waiting
from p2pnode.notices import notify
from p2pnode.protocols.api.setup import INPUTS_MIN, Setup

MEASURING_FRACTION = 0.05  # Of a plan. Facts that take more steps are skipped.
# A loop that resumes later is not compared, because a schedule may have lowered its rate.
RESUMED_STEPS_MAX = 100


class SetupWatch(StepHook):
    """Watches a loop from its first step until the decision. All ranks make the same calls."""

    def __init__(self, loop: LoopModel, waiting: Waiting, *, plan: int, is_private: bool) -> None:
        self._loop = loop
        self._waiting = waiting
        self._is_private = is_private
        self._steps = 0
        self._steps_max = 1 + min(INPUTS_MIN, MEASURING_FRACTION * plan or INPUTS_MIN)
        self._shared = shared_ids(loop.model, loop.names)
        self._inputs = InputMeter(self._shared)
        self._optimizer_id: int | None = None  # Of the first that has trained the model.
        self._optimizer_name = ""
        self._rate = 0.0
        self._classes: tuple[str, ...] = ()
        self._optimizer_steps = 0
        self._optimizers: WeakSet[Optimizer] = WeakSet()  # All that have stepped.
        self._has_warned = False
        self._answer: Future[None] | None = None
        self._has_passed = False
        self._hooks = self.install()

    def skip_if_late(self) -> None:
        """Compare nothing if the loop resumes after its first steps, unless it was refused."""

        def was_refused(node: NodeProcess) -> bool:
            progress = node.read_progress()
            return progress is not None and progress.was_refused

        is_late = self._loop.steps > RESUMED_STEPS_MAX
        if is_late and not self._waiting.with_node(was_refused, bool):
            self._report(may_wait=False)

    def on_loader(self, loader: object) -> None:
        """Read the class names of the first training data that have any."""
        if self._answer is None and not self._is_private:
            with suppress(Exception):  # A property of the user's may fail.
                self._classes = self._classes or names_in_data(loader)

    def after_step(self, optimizer: Optimizer) -> None:
        """Read the base rate. If a script sets the rate at each step, take the constructor's."""
        self._optimizers.add(optimizer)
        trains = trains_any(optimizer, self._shared)
        if not trains or self._optimizer_id not in (None, id(optimizer)):
            return
        check_optimizer(optimizer)  # `OptimizerHook` does not see the first step.
        rate = base_rate(optimizer, self._shared)
        if self._optimizer_steps and rate != self._rate:
            constructed = optimizer.defaults.get("lr")
            is_overwritten = isinstance(constructed, Tensor) and any(
                group.get("lr") is constructed for group in optimizer.param_groups
            )
            initial = 0.0 if is_overwritten else read_rate(constructed)
            rate = initial if rate <= initial else 0.0  # Otherwise that is a placeholder.
        self._optimizer_id = id(optimizer)
        self._optimizer_name = type(optimizer).__name__
        self._rate = rate
        self._optimizer_steps += 1

    def on_step(self, loss: Tensor | float | None) -> None:
        """Call this after `LoopModel.step`. Raises `ConfigError` if the member is refused."""
        loop = self._loop
        if self._has_passed:
            return
        self._steps += 1
        if self._answer is None and self._waiting.node is not None and not self._has_warned:
            self._warn_of_outsiders(loss)
        if self._steps == 1:  # Until now, a script may have copied, scripted or compiled its model.
            if self._answer is None and not self._is_private:
                self._hooks.enter_context(self._inputs.install(loop.model))
        elif self._answer is None and self._has_measured:
            self._report(may_wait=True)
        if loop.steps % loop.sync_interval == 0:
            self._has_passed = self._waiting.on_rank_zero(partial(self._poll, waits=False), bool)

    def _warn_of_outsiders(self, loss: Tensor | float | None) -> None:
        """A second optimizer counts only if it serves this loss, and not another model's."""
        trained = []
        for optimizer in list(self._optimizers):
            tensors = optimized_by(optimizer)
            if not trains_any(optimizer, self._shared):
                leaves = _leaves_of(loss)
                tensors = [value for value in tensors if id(value) in leaves]
            trained += tensors
        if problem := describe_outsiders(trained, self._loop.model):
            self._has_warned = True
            notify(
                f"warning: {problem}",
                "pass join() one module that holds all, such as nn.ModuleList([model, criterion])",
                "if they must stay local, do that too, and pass a share= that leaves them out",
            )

    def conclude(self) -> None:
        """Get the decision now, because training ends. Raises `ConfigError` for a refusal."""
        if self._steps and not self._has_passed:
            self._report(may_wait=False)
            self._has_passed = self._waiting.on_rank_zero(partial(self._poll, waits=True), bool)

    def close(self) -> None:
        """Remove the hooks."""
        self._hooks.close()

    @property
    def _has_measured(self) -> bool:
        """A loss scaler skips the first steps, and a rate is known after two."""
        lacks_facts = self._optimizer_steps < 2 or 0 < self._inputs.count < INPUTS_MIN
        return not lacks_facts or self._steps >= self._steps_max

    def _report(self, *, may_wait: bool) -> None:
        self.close()
        if (node := self._waiting.node) is not None:
            # Without a shared last layer, the members may have classes of their own.
            has_shared_classes = self._loop.last_layer.shared is not None
            setup = Setup(
                optimizer=self._optimizer_name,
                rate=self._rate,
                input_scale=self._inputs.scale,
                classes=self._classes if has_shared_classes else (),
            )
            self._answer = node.submit(CheckSetup(setup, may_wait=may_wait))

    def _poll(self, *, waits: bool) -> bool:
        if self._answer is None:
            return False
        if waits:
            self._waiting.until(self._answer.done)
        if is_done := self._answer.done():
            with suppress(ControlError, NotRunning):  # A node that fails is reported.
                self._answer.result()
        return is_done


def _leaves_of(loss: Tensor | float | None) -> set[int]:
    """Return the ids of the tensors to which the loss passes a gradient."""
    pending: list[Any] = [getattr(loss, "grad_fn", None)]
    nodes = set()
    while pending:
        if (node := pending.pop()) is not None and node not in nodes:
            nodes.add(node)
            pending += [child for child, _ in node.next_functions]
    return {id(node.variable) for node in nodes if hasattr(node, "variable")}
