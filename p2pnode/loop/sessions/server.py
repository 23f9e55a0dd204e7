"""Answer a node's requests on behalf of a training loop.

To the node, `LoopServer` looks like the daemon's training process. It runs in a background thread,
so the node never waits for a step. The loop takes its steps and publishes by itself. Once the node
has sent `Start`, a `LoopSession` answers the requests.
"""

import ctypes
import logging
import threading
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from p2pnode.errors import ConfigError, DiskError, ErrorCode, P2PNodeError
from p2pnode.ipc.messages import FitsRun, PrepareRun, Ready, Start
from p2pnode.ipc.service import Connection
from p2pnode.learning.costs import check_memory, estimate_memory
from p2pnode.learning.files.checkpoint_file import CheckpointFile
from p2pnode.learning.files.initial_frozen import frozen_entries
from p2pnode.learning.files.initial_weights import write_adapter_config, write_initial_weights
from p2pnode.learning.privacy.loop_budget import LoopBudget
from p2pnode.loop.link.exchange import Port
from p2pnode.loop.link.node_process import STOP_TIMEOUT_S
from p2pnode.loop.outcome import Outcome
from p2pnode.loop.sessions.context import LatestCopy, LoopContext, StartingPoint
from p2pnode.loop.sessions.metrics import ReportedMetrics
from p2pnode.loop.sessions.session import LoopSession
from p2pnode.paths import exists
from p2pnode.protocols.api.jobs import Request
from p2pnode.protocols.encoding.tensors import Model, Schema, state_of
from p2pnode.storage.checkpoints import checkpoint_path, find_newest_intact
from p2pnode.storage.directory import INITIAL_WEIGHTS_FILE
from p2pnode.storage.gradient_terms import terms_entries

log = logging.getLogger(__name__)

_CAPTURE_MODE_THREAD_LOCAL = 1


class LoopServer:
    """The trainer's end of the connection between a training loop and its node.

    Args:
        connection: The connection to the node.
        context: Describes the loop.
        initial: The loop's current weights. They must not change until `restored` has completed.
        port: Takes the loop's updates.

    Attributes:
        latest: What a checkpoint needs from the loop.
        metrics: The results of the loop's evaluations, which the node shows in its status.
        restored: Completes with the state from which the loop must continue.
        loaded: The loop sets this once it has loaded that state.
        budget: None until the node sends `Start`.
    """

    def __init__(
        self, connection: Connection, context: LoopContext, initial: Model, port: Port
    ) -> None:
        self.latest = LatestCopy(context.loop)
        self._own_weights = initial
        self.metrics = ReportedMetrics()
        self.restored: Future[StartingPoint] = Future()
        self.loaded = threading.Event()
        self.budget: LoopBudget | None = None
        self._connection = connection
        self._context = context
        self._session: LoopSession | None = None
        self._thread = threading.Thread(target=self.serve, name="p2pnode-merges", daemon=True)
        self._port = port

    # Called by the background thread

    def serve(self) -> None:
        """Answer requests until the node is gone."""
        if self._context.loop.parameters.device.type == "cuda":
            _ignore_other_threads_captures()
        try:
            while (request := self._connection.next_request()) is not None:
                self._serve_request(request)
                if self._is_loading:  # The next request could change the weights meanwhile.
                    self.loaded.wait()
        except OSError:  # The node is gone, which the connection reports.
            return
        finally:
            stopped = ConfigError(
                "the node stopped while it was starting",
                "see node.log in its data directory",
                code=ErrorCode.NODE_START_FAILED,
            )
            _fail(self.restored, stopped)

    def answer(self, request: Request[Any]) -> Any:
        """Handle a request from the node. A `Request[T]` has a result of type `T`.

        Raises:
            ConfigError: The request cannot be fulfilled.
            DiskError: A file could not be written.
        """
        if isinstance(request, FitsRun):
            return self._fits_run(request.directory)
        if isinstance(request, PrepareRun):
            return self._prepare_run(request)
        result = (
            self._start(request) if isinstance(request, Start) else self.session.answer(request)
        )
        if not self.restored.done() and self._session and self._session.starting_point:
            self.restored.set_result(self._session.starting_point)
        return result

    # Called by the loop's thread

    def start(self) -> None:
        """Start the background thread."""
        self._thread.start()

    @property
    def session(self) -> LoopSession:
        """The session, once `restored` has completed."""
        assert self._session is not None, "the node sends Start first"
        return self._session

    def finish(self, weights: Model, outcome: Outcome) -> None:
        """Offer the loop's final `weights` for the last checkpoint; see `LatestCopy`."""
        self.session.exchange.end()
        self.latest.finalize(self._context.schema, weights, outcome)

    def close(self) -> None:
        """Close the connection, stop counting private steps, and wait for the thread."""
        self.loaded.set()
        self._connection.close()
        if self.budget is not None:
            self.budget.close()
        if self._thread.is_alive():
            self._thread.join(STOP_TIMEOUT_S)  # The next `join` may use the same directory.

    # Requests

    @property
    def _is_loading(self) -> bool:
        return self._session is not None and self._session.starting_point is not None

    def _serve_request(self, request: Request[Any]) -> None:
        try:
            self._connection.answer(self._answer_without_crashing(request))
        except (ConfigError, DiskError) as error:
            _fail(self.restored, error)
            self._connection.fail(error)

    def _answer_without_crashing(self, request: Request[Any]) -> Any:
        """Wrap unexpected errors, for which `Connection.fail` would end the user's process."""
        try:
            return self.answer(request)
        except ConfigError, DiskError:
            raise
        except Exception as error:
            name = type(request).__name__
            if not self._context.loop.has_ended:
                log.exception("the node's request %s failed; your loop continues", name)
            raise ConfigError(
                f"the training loop could not handle {name}: {type(error).__name__}: {error}",
                code=ErrorCode.TRAINER_FAILED,
            ) from None

    def _schema_in(self, directory: Path) -> Schema:
        """Return the model's schema, with the frozen parameters as a run has recorded them."""
        self._context.frozen.open(directory)
        return replace(self._context.schema, base=self._context.frozen.digest)

    def _fits_run(self, directory: Path) -> bool:
        path = directory / INITIAL_WEIGHTS_FILE
        if not exists(path):
            if (checkpoint := find_newest_intact(directory)) is None:
                return False
            path = checkpoint_path(directory, checkpoint)
        return CheckpointFile(path).fits(self._schema_in(directory), "model")

    def _prepare_run(self, request: PrepareRun) -> None:
        schema = self._schema_in(request.directory)
        self._context = replace(self._context, schema=schema)
        write_adapter_config(request.directory, self._context.loop.model)
        if request.has_leader and self._context.counter is not None:
            return  # They may exceed the privacy budget, and a leader could claim to have the same.
        weights = self._own_weights
        if request.checkpoint is not None:
            weights = CheckpointFile(request.checkpoint).model(schema)
        entries = frozen_entries(self._context.frozen.summaries)
        entries |= terms_entries(self._context.gradient_terms)
        write_initial_weights(request.directory, self._context.buffers, schema, weights, entries)

    def _start(self, request: Start) -> Ready:
        context = self._context
        self._own_weights = {}  # They may be a copy.
        self.budget = LoopBudget(
            context.counter, context.loop.model, request.settings, request.blobs.parent
        )
        shared = state_of(context.loop.model, context.loop.names).values()
        check_memory(estimate_memory(shared, is_loop=True), context.loop.parameters.device)
        self._session = LoopSession(
            context, request, self.budget, port=self._port, latest=self.latest, metrics=self.metrics
        )
        return self._session.ready


def _ignore_other_threads_captures() -> None:
    """An allocation or a wait in this thread would otherwise break a script's `torch.cuda.graph`.

    Torch has no function for this.
    """
    with suppress(OSError, AttributeError):  # It is not NVIDIA's driver.
        mode = ctypes.c_int(_CAPTURE_MODE_THREAD_LOCAL)
        ctypes.CDLL("libcuda.so.1").cuThreadExchangeStreamCaptureMode(ctypes.byref(mode))


def _fail(future: Future[Any], error: P2PNodeError) -> None:
    if not future.done():
        future.set_exception(error)
