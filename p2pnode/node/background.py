"""Run a node beside synchronous code, on an event loop in a thread of its own."""

from __future__ import annotations  # Or `inspect.signature` fails on the type-only imports.

import asyncio
import threading
from collections.abc import Awaitable, Callable, Coroutine
from concurrent.futures import CancelledError
from typing import TYPE_CHECKING, Any, Self

from p2pnode.config.config import Config
from p2pnode.errors import ConfigError, ErrorCode, NodeStartedByImport
from p2pnode.node.node import Node, already_started, not_running, used_in_fork
from p2pnode.node.trainers.supervisor import is_trainer
from p2pnode.node.weights import Weights
from p2pnode.status.node import NodeStatus
from p2pnode.user_code.task_names import TaskOrName

if TYPE_CHECKING:
    from numpy.typing import ArrayLike, NDArray
    from torch import Tensor


class BackgroundNode:
    """A `Node` for synchronous programs. Use it with `with`, or call `start` and `stop`.

    Any thread may call its methods while it runs. At other times, they raise `NotRunning`. In a
    forked process, they raise `ConfigError`.

    Args:
        config: The node's settings.
        task: A module-level task function, a `functools.partial` of it, or its name. Defaults to
            `config.task`.

    Raises:
        ConfigError: `task` cannot be imported by name, for example because it is a lambda.

    Example:
        ```python
        with BackgroundNode(Config(swarm="greenhouse"), make_task) as node:
            node.add_sample(reading, label)
            predicted_label = node.predict(reading).argmax()
        ```
    """

    def __init__(self, config: Config, task: TaskOrName | None = None) -> None:
        self._node = Node(config, task)
        self._lock = threading.Lock()  # No work is submitted to a loop that is closing.
        self._loop: asyncio.AbstractEventLoop | None = None
        self._thread: threading.Thread | None = None

    def __enter__(self) -> Self:
        self.start()
        return self

    def __exit__(self, *error: object) -> None:
        self.stop()

    def start(self) -> None:
        """Start the node, and block until it is running.

        Raises:
            ConfigError: The settings or the task are unusable, or `start` was already called. To
                restart, create a new node with the same config.
            NotRunning: Another thread called `stop` meanwhile.
            P2PNodeError: The disk, the network or the training process failed.
        """
        if is_trainer():
            raise NodeStartedByImport
        with self._lock:
            if self._thread is not None:
                raise already_started()
            self._loop = asyncio.new_event_loop()
            self._thread = threading.Thread(
                target=_run_loop, args=(self._loop,), name="p2pnode", daemon=True
            )
            self._thread.start()
        try:
            self._run(self._node.start)
        except BaseException:
            self.stop()
            raise

    def stop(self) -> None:
        """Stop the node as `Node.stop` does, and end its thread. Further calls do nothing.

        Raises:
            ConfigError: This was called inside `call`.
        """
        if self._node.is_forked:  # The node belongs to the parent.
            return
        self._check_thread()
        with self._lock:
            loop = self._loop
            self._loop = None
        if loop is None or self._thread is None:
            return
        stopped = asyncio.run_coroutine_threadsafe(self._node.stop(), loop)
        stopped.add_done_callback(lambda _: loop.call_soon_threadsafe(loop.stop))
        self._thread.join()
        stopped.result()

    def add_sample(self, inputs: ArrayLike | Tensor, target: ArrayLike | Tensor) -> None:
        """Add a sample to the task's `SampleBuffer`. See `Node.add_sample`.

        Args:
            inputs: A tensor, an array or numbers, with the shape of the buffer's example.
            target: The sample's target, with the shape of the example's target.

        Raises:
            ConfigError: The task has no buffer, or the sample is invalid.
            DiskError: The sample cannot be written.
            NotRunning: The node is not running.
        """
        self._node.add_sample(inputs, target)

    def predict(
        self, inputs: ArrayLike | Tensor, *, timeout_s: float | None = None
    ) -> NDArray[Any]:
        """Run the shared model. See `Node.predict`.

        Args:
            inputs: One sample as the model takes it, or a batch of shape (samples, ...).
            timeout_s: The longest time to block, in seconds. By default there is no limit.

        Returns:
            The model's outputs in evaluation mode, such as logits. They have a batch dimension only
            if `inputs` has one.

        Raises:
            ConfigError: The inputs have a wrong shape or invalid values, or the model does not map
                one tensor to one tensor.
            TrainerError: The training process is restarting, with the code `TRAINER_RESTARTING`.
                `add_sample` still works meanwhile.
            NotRunning: The node is not running, or stops meanwhile.
            TimeoutError: The training process was busy for too long.
        """

        async def wait() -> NDArray[Any]:
            async with asyncio.timeout(timeout_s):
                return await self._node.predict(inputs)

        return self._run(wait)

    def weights(self, *, newer_than: int = 0, timeout_s: float | None = None) -> Weights:
        """Return the shared model's weights. See `Node.weights`.

        Args:
            newer_than: Block until the model has a higher version than this.
            timeout_s: The longest time to block, in seconds. By default there is no limit.

        Returns:
            The `state_dict` as NumPy arrays, with its version.

        Raises:
            TimeoutError: No such weights were available in time.
            ConfigError: The model is larger than about 500 MB, or belongs to a training loop.
            TrainerError: The training process keeps failing.
            NotRunning: The node is not running.
        """

        async def wait() -> Weights:
            try:
                async with asyncio.timeout(timeout_s):
                    return await self._node.weights(newer_than=newer_than)
            except TimeoutError:
                raise TimeoutError(
                    f"no weights newer than version {newer_than} within {timeout_s} s"
                ) from None

        return self._run(wait)

    @property
    def weights_version(self) -> int:
        """The version that `weights` would return now. Reading it never blocks."""
        return self._node.weights_version

    @property
    def is_trained(self) -> bool:
        """False while `predict` would answer with the run's initial weights."""
        return self.call(lambda node: node.is_trained)

    def status(self) -> NodeStatus:
        """Collect the node's full status.

        Returns:
            The record that `p2pnode status` displays.

        Raises:
            NotRunning: The node is not running.
        """
        return self.call(Node.status)

    def accept_change(self) -> bool:
        """Declare that this node's data have truly changed. See `Node.accept_change`.

        Returns:
            False if the node was neither dropping rounds nor keeping an earlier model.

        Raises:
            ConfigError: The mode is not `sparse`, or the node is paused.
            NotRunning: The node is not running.
        """
        return self.call(Node.accept_change)

    def call[Result](self, function: Callable[[Node], Awaitable[Result] | Result]) -> Result:
        """Run a function on the node's event loop, to use any method of `Node`.

        Args:
            function: Receives the `Node`. It must not block.

        Returns:
            The function's result, awaited if it is awaitable.

        Raises:
            ConfigError: `function` called a blocking method of this `BackgroundNode`.
            NotRunning: The node is not running.

        Example:
            ```python
            invitation = node.call(lambda node: node.admission.invite())
            node.call(lambda node: node.export("model.safetensors"))
            ```
        """

        async def call_function() -> Result:
            result = function(self._node)
            return await result if isinstance(result, Awaitable) else result

        return self._run(call_function)

    def _check_thread(self) -> None:
        if threading.current_thread() is self._thread:
            raise ConfigError(
                "a BackgroundNode can't wait for its own thread",
                "inside call, use the Node that your function receives",
                code=ErrorCode.INVALID_REQUEST,
            )

    def _run[Result](self, work: Callable[[], Coroutine[Any, Any, Result]]) -> Result:
        if self._node.is_forked:
            raise used_in_fork()
        self._check_thread()
        with self._lock:
            if self._loop is None:
                raise not_running(self._node.state)
            future = asyncio.run_coroutine_threadsafe(work(), self._loop)
        try:
            return future.result()
        except CancelledError:
            raise not_running(self._node.state) from None
        finally:
            future.cancel()  # After a KeyboardInterrupt.


def _run_loop(loop: asyncio.AbstractEventLoop) -> None:
    """Run `loop` until it is stopped. The runner then cancels what is left, and closes it."""
    with asyncio.Runner(loop_factory=lambda: loop) as runner:
        runner.get_loop().run_forever()
