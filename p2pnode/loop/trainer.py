"""Trainer beside a user's training loop: it answers the node's requests, and the loop never waits
for it.

Owns the copy of the loop's model that peers get, and the way of their work into the loop. Models
are merged here, as in our own training process, and the difference is added to the loop's model
between two steps, so that its work in between stays. A difference much larger than the model itself
isn't tried: a few steps on the result would spoil an optimizer's momentum for good. If the next
losses are much worse, the difference is rolled back. Tests are the loop's; so is its optimizer.

Idea: asynchronous SGD with stale differences (Recht et al. 2011, Hogwild); elastic averaging (Zhang
et al. 2015).
"""

from __future__ import annotations

import logging
import math
import re
import threading
import time
from collections.abc import Callable, Mapping
from concurrent.futures import Future
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch

from p2pnode.errors import ConfigError, DiskError
from p2pnode.loop.model import LoopModel
from p2pnode.loop.notices import notify
from p2pnode.loop.sparse_sum import LoopSum
from p2pnode.protocols.encoding import encoding_named, settled, tensors, with_encoding
from p2pnode.protocols.encoding.outline import ENTRIES
from p2pnode.protocols.encoding.tensors import Model, Schema, State
from p2pnode.protocols.merging import rule_named
from p2pnode.protocols.merging.base import MergeRule, ModelReader
from p2pnode.protocols.merging.merger import Merger, adapt_rule, without_alignment
from p2pnode.storage.directory import INITIAL_WEIGHTS_FILE, SWARM_WEIGHTS_FILE
from p2pnode.tasks.classes import names_in_config
from p2pnode.training.blob_files import OfferedModel, map_blob
from p2pnode.training.checkpoint_file import CheckpointFile, write_checkpoint
from p2pnode.training.initial_weights import read_initial_weights, write_initial_weights
from p2pnode.training.merging import MergeInputs, merge_files, resolve_inputs
from p2pnode.training.messages import (
    AccountPrivacy,
    Apply,
    CheckpointResult,
    EntryRequest,
    EvaluateModel,
    Evaluation,
    Merge,
    Merged,
    Ready,
    Request,
    SaveModel,
    Start,
    Train,
    Trained,
    TrainerSettings,
    TrainLocally,
    WriteCheckpoint,
)
from p2pnode.training.mode import resolve_mode
from p2pnode.training.model_files import write_model
from p2pnode.training.privacy.loop_budget import LoopBudget, StepCounter
from p2pnode.training.service import Connection

# It brought loops nothing, and moves a parameter beyond the bounds that a loop may set for it
# (measured).
NO_MOMENTUM = 0.0
JUDGING_STEPS = 5  # after a merge, before it counts
# Times the model's norm: models that began apart differ by 1.4 of it, older ones have grown
# (guess).
CHANGE_MAX = 10.0
NEW_STEPS = 200  # a younger model has nothing to lose, and may have begun at zero (guess)
LONELY_ROUNDS = 10  # without a merge: then the user is warned

log = logging.getLogger(__name__)


class LoopTrainer:
    """Trainer's end of `connection`, for the model of `loop`, which is `first` now.

    `samples`: number of training samples.

    `resume`: go on from the model in the node's directory. `resumed`: that model, if there is one,
    and `steps`, its steps, which the loop is to take over. `began`: done after the first answer to
    the node, or its failure. `known`: the model that peers know. `test`: the loop's last
    measurements, by name. `on_alone`: called when nothing was merged for long. `on_merge`: called
    after the work of peers came into the model, with whether it stayed. `resumed_at`: when
    `resumed` was saved, in Unix seconds.
    """

    def __init__(
        self,
        connection: Connection,
        loop: LoopModel,
        schema: Schema,
        samples: int,
        first: State,
        counter: StepCounter | None = None,
        *,
        resume: bool = True,
    ) -> None:
        # Of a private loop: then no choice that peers can notice depends on its losses or inputs.
        self._counter = counter
        self._connection = connection
        self._loop = loop
        self._schema = schema
        self._samples = samples
        self._resume = resume
        # the loop has ended, and
        self._lock = threading.Lock()
        self._finished = False
        self._has_last = False  # `known` is its last model
        loop.hurry = connection.interrupt
        # the model that peers know, and its steps
        self.known = first
        self.steps = loop.steps
        self._first_loss = math.nan
        self._last_loss = 0.0
        # Steps between the last two hand-overs; number of hand-overs.
        self._round = self._rounds = 0
        self.on_alone: Callable[[], None] = lambda: None
        self.on_merge: Callable[[bool], None] = lambda kept: None
        # For `on_merge`, which waits until the node has handled the merge.
        self._unsaid: bool | None = None
        self.resumed_at: float | None = None
        self._home = loop.home()  # the tensors that peers never get
        self._merger: Merger | None = None  # once there was a merge
        self._candidate: State = {}  # a merge's result, while it is judged
        self._is_added = False  # to the loop's model
        # The last merge's result, the loop's step then, and the time.
        self._merged: tuple[State, int, float] | None = None
        self.resumed: State | None = None
        self._sum: LoopSum | None = None  # with sparse updates, and
        self._saved: CheckpointFile | None = None  # the last loop's checkpoint
        self.resumed_home: State = {}
        self.test: Mapping[str, float] = {}
        self.began: Future[None] = Future()
        # Done when `resumed` is the model that the loop is to go on from.
        self.restored: Future[None] = Future()

    def serve(self) -> None:
        """Answer requests until the node is gone."""
        try:
            while (request := self._connection.next_request()) is not None:
                try:
                    self._connection.answer(self._answer(request))
                except (ConfigError, DiskError) as error:
                    self._begin(error)
                    _settle(self.restored, error)
                    self._connection.fail(error)
                else:
                    self._begin(None)
        except OSError:  # the node is gone: the connection reports it
            return
        finally:
            self._begin(
                ConfigError(
                    "another training loop has that node, or it has just ended; name another "
                    "data_dir."
                )
            )
            _settle(
                self.restored,
                ConfigError(
                    "the node has ended while it was starting; node.log in its data directory "
                    "says why."
                ),
            )

    def _answer(self, request: Request[Any]) -> Any:
        """Answer a request, and turn every error into a sentence."""
        try:
            return self.answer(request)
        except (ConfigError, DiskError):
            raise
        except Exception as error:
            if not self._loop.ended:
                log.exception(
                    "the swarm's request %s failed; your loop goes on", type(request).__name__
                )
            raise ConfigError(
                f"the loop can't do {type(request).__name__}: {type(error).__name__}: {error}"
            ) from None

    def _begin(self, error: ConfigError | DiskError | None) -> None:
        _settle(self.began, error)
        if error is None and self._sum is None:
            _settle(self.restored, None)

    def answer(self, request: Request[Any]) -> Any:
        """Return the result that `request` declares. Raises ConfigError, DiskError."""
        if (kept := self._unsaid) is not None:
            self._unsaid = None
            self.on_merge(kept)
        if self._sum is not None and isinstance(request, EntryRequest):
            return self._answer_by_sum(self._sum, request)
        match request:
            case Start():
                return self._start(request)
            case Train(steps):
                return self._train(steps)
            case Merge(own_weight, inputs, judged):
                return self._merge(own_weight, resolve_inputs(inputs, self._blobs), judged)
            case AccountPrivacy():
                return self._budget.spent(request)
            case EvaluateModel():
                return Evaluation(
                    _measured(self.test, "loss"), _measured(self.test, "accuracy"), None, 0, 0.0
                )
            case WriteCheckpoint(path, metadata):
                return self._checkpoint(path, metadata)
            case SaveModel(for_me=True):
                raise ConfigError(
                    "your own loop trains this model, so it has to fit it too; leave --for-me out"
                )
            case SaveModel(path, metadata):
                return write_model(
                    self._for_people(),
                    path,
                    {**metadata, "steps": str(self.steps), "partial": "yes"},
                )
        raise ConfigError(
            "a custom training loop exchanges models or sparse updates; set mode to one of these"
        )

    def newest(self, fresh_s: float = 0.0) -> State | None:
        """Return the last merged model, or the common one.

        None if it is two rounds behind and older than `fresh_s`.
        """
        if self._sum is not None:
            return self._sum.newest(fresh_s)
        merged, step, at = self._merged or (None, 0, 0.0)
        return (
            merged
            if self._loop.steps - step <= 2 * self._round or time.monotonic() - at < fresh_s
            else None
        )

    def finish(self, state: State) -> None:
        """Take over the last model of a loop that has ended, for the last checkpoint, if it is
        valid.
        """
        with suppress(tensors.ModelError), self._lock:
            tensors.check(self._schema, state)
            self.known = state
            self.steps = self._loop.steps
            self._home = self._loop.home()
            self._has_last = True
        self._finished = True

    def close(self) -> None:
        """Hang up. Called by the loop's thread."""
        self._connection.close()
        with suppress(AttributeError):  # the node has never asked to start
            self._budget.close()
        if self._sum is not None:
            self._sum.close()

    # --- requests ---------------------------------------------------------------------------------

    def _start(self, request: Start) -> Ready:
        """Go on from the model of an earlier loop."""
        settings = request.settings
        dtypes = {spec.dtype for spec in self._schema.tensors}
        mode = resolve_mode(settings.mode, self._loop.model, dtypes=dtypes)
        settings = replace(settings, mode=mode)
        self._blobs = request.blobs
        self._encoding = encoding_named(settled(settings.encoding, settings.mode))
        self._settings = settings
        self._budget = LoopBudget(
            self._counter,
            self._loop.model,
            settings,
            self._blobs.parent,
            notify=notify,
            was_private=request.is_private,
        )
        with suppress(OSError):
            file = request.last[0] if request.last else settings.resume
            self.resumed_at = file.stat().st_mtime if file else None
        creators = read_initial_weights(self._blobs.parent / SWARM_WEIGHTS_FILE, self._schema)
        if settings.mode != "models":
            return self._start_sum(settings, creators)
        if settings.is_invited and self.resumed_at is None:
            self.resumed = creators if self._resume else None
            write_initial_weights(
                self._blobs.parent, self._loop.model, self._schema, creators or self.known
            )
        try:
            if not self._resume:
                self.steps = (
                    request.last[1]
                    if request.last
                    else CheckpointFile(settings.resume).steps
                    if settings.resume
                    else 0
                )
            elif request.last is not None:
                path, self.steps = request.last
                self.resumed = {
                    name: value.clone()
                    for name, value in self._encoding.decode(self._schema, map_blob(path)).items()
                }
            elif settings.resume is not None:
                saved = CheckpointFile(settings.resume)
                if not saved.fits(self._schema, "model"):
                    raise tensors.ModelError
                self.resumed = {name: saved.tensor(f"model.{name}") for name in self.known}
                kept = [name for name in self._home if f"model.{name}" in saved.names]
                self.resumed_home = {name: saved.tensor(f"model.{name}") for name in kept}
                self.steps = saved.steps
            if self.resumed is not None:
                tensors.check(self._schema, self.resumed)
        except tensors.ModelError:
            directory = self._blobs.parent
            raise ConfigError(
                f"the model that {directory} holds has other layers than yours; name another "
                "data_dir."
            ) from None
        self.offered = OfferedModel(
            self._schema, self._encoding, self._blobs, self.resumed or self.known
        )
        self._note(self.resumed or self.known, self.steps)
        return self._ready(with_encoding(self._schema.digest, self._encoding.name))

    def _start_sum(self, settings: TrainerSettings, creators: State | None) -> Ready:
        """Begin with the swarm's first model; later work comes as entries."""
        if settings.mode != "sparse":
            raise ConfigError(
                "a custom training loop exchanges models or sparse updates; set mode to one of "
                "these."
            )
        directory = self._blobs.parent
        beat = self._connection.heartbeat.beat
        # A later loop may begin with other weights.
        kept = read_initial_weights(directory / INITIAL_WEIGHTS_FILE, self._schema)
        if (
            kept is None
            and settings.resume is not None
            and (directory / INITIAL_WEIGHTS_FILE).exists()
        ):
            raise ConfigError(
                f"the model that {directory} holds has other layers than yours; name another "
                "data_dir."
            )
        first = creators or kept or self.known
        self.offered = OfferedModel(self._schema, self._encoding, self._blobs, first)
        self._saved = None if settings.resume is None else CheckpointFile(settings.resume)
        self.steps = self._loop.steps = self._saved.steps if self._saved else 0
        made = LoopSum(
            self._loop,
            self._schema,
            first,
            self.offered.tree.digest,
            settings,
            self._blobs,
            self._loss,
            beat,
            self._budget.allows if self._counter else None,
        )
        write_initial_weights(directory, self._loop.model, self._schema, first)
        self._sum = made
        # It began with other weights.
        if self._saved is not None and self._saved.state.get("sum") != made.agreed.hex():
            self.resumed_at = None
        return self._ready(made.agreed, made.code)

    def _ready(self, agreed: bytes, code: str = "") -> Ready:
        """Return the answer to `Start`. `agreed`, `code`: see `Ready`."""
        offered = self.offered
        schema = self._schema
        return Ready(
            agreed,
            offered.size,
            self._encoding.size_max(schema),
            sum(spec.numel for spec in schema.tensors),
            self._samples,
            1,
            str(self._loop.device),
            offered.tree.digest,
            offered.tree.levels[0],
            self.steps,
            code,
            outline=(*schema.outline, f"{ENTRIES} {code}") if code else schema.outline,
            mode=self._settings.mode,
            classes=() if self._counter else names_in_config(self._loop.model),
            spent=self._budget.spent(),
        )

    def _answer_by_sum(self, entries: LoopSum, request: EntryRequest) -> Any:
        result = entries.answer(request)
        if isinstance(request, Apply) and self.restored.done():
            self._unsaid = True
        if entries.restored and not self.restored.done():
            # An older model would undo the work of others since then.
            if self._resume or not entries.alone:
                self._take_up(entries)
            _settle(self.restored, None)
        if isinstance(request, TrainLocally):
            result = replace(result, spent=self._budget.spent())
            self._rounds += 1
            if self._rounds == LONELY_ROUNDS and entries.alone:
                self.on_alone()
        return result

    def _take_up(self, entries: LoopSum) -> None:
        """Have the loop go on from the shared model, or, if no other node has entries in it, from
        its own last one.
        """
        saved = self._saved
        self.resumed = entries.common()
        if saved is not None and saved.fits(self._schema, "model"):
            if entries.alone and saved.state.get("sum") == entries.agreed.hex():
                self.resumed = {
                    name: saved.tensor(f"model.{name}").clone() for name in self.resumed
                }
            self.resumed_home = {
                name: saved.tensor(f"model.{name}")
                for name in self._home
                if f"model.{name}" in saved.names
            }

    def _whole(self) -> State:
        """Return the model that peers know, with the tensors that they never get."""
        if self._sum is None or self._has_last:
            return self.known | self._home
        return self._sum.best() | self._sum.home

    def _for_people(self) -> State:
        """Return the model for people: as last merged, without the steps since."""
        return self._whole() | (self.newest() or {}) if self._sum is None else self._whole()

    def _train(self, steps: int) -> Trained:
        """Wait until the loop has made so many steps, and hand its model over."""
        loop = self._loop
        began = time.perf_counter()
        room = _room_for(self.known)
        if self._merger is not None:
            self._merger.begin_steps(self, steps)
        state, made, loss, self._home = loop.between_steps(
            lambda: (loop.copy(room), loop.steps, self._loss(), loop.home()), self.steps + steps
        )
        learning_s = time.perf_counter() - began
        write_error = ""
        done = made - self.steps
        try:
            tensors.check(self._schema, state)
            if self._budget.allows():
                self.offered.write(state)
                self._note(state, made)
            else:
                done = 0
            self._round = done or self._round
            self._rounds = self._rounds + 1
            if self._rounds == LONELY_ROUNDS and self._merged is None:
                self.on_alone()
        except tensors.ModelError:
            loss = math.nan
            done = 0
        except OSError as error:
            write_error = f"the model can't be written to {self._blobs}: {error}"
            done = 0
        return Trained(
            *(self.offered.tree.digest, self.offered.size, done, loss),
            leaves=self.offered.tree.levels[0],
            seconds=time.perf_counter() - began,
            learning_s=learning_s,
            write_error=write_error,
            spent=self._budget.spent(),
        )

    def _loss(self) -> float:
        """Return the mean of the last losses; for a loop that reports none now, the mean before."""
        loss = self._loop.mean_loss()
        self._last_loss = self._last_loss if math.isnan(loss) else loss
        if math.isnan(self._first_loss):
            self._first_loss = loss
        return self._last_loss if math.isnan(loss) else loss

    # --- merges: a `ModelHost` --------------------------------------------------------------------

    def _merge(self, own_weight: float, inputs: MergeInputs, judged: bool) -> Merged:
        """Merge beside the loop; it gets the difference, and keeps it unless its loss becomes too
        high.
        """
        settings = self._settings
        beat = self._connection.heartbeat.beat
        if self._merger is None:
            self._merger = Merger(
                self._fitted_rule(),
                self._schema,
                untrained_loss=self._first_loss,
                tolerance=settings.merge_tolerance,
                momentum=NO_MOMENTUM,
                evaluate_individually=False,
            )
        return merge_files(
            self._merger, self, self._encoding, own_weight, inputs, beat, judged=judged
        )

    def _fitted_rule(self) -> MergeRule:
        """Return the merge rule, with matching of hidden units only if a copy of the model can be
        run.
        """
        rule = rule_named(self._settings.merge)
        try:
            twin = None if self._counter else self._loop.between_steps(self._loop.twin)
            return (
                without_alignment(rule)
                if twin is None
                else adapt_rule(rule, self._schema, self.known, twin)
            )
        except Exception:  # a copy of a user's model may not work by itself
            log.debug("the loop's model is merged without matching of units", exc_info=True)
            return without_alignment(rule)

    def shared(self) -> State:
        """See `ModelHost`: a copy, as peers know it."""
        return self.known

    def published_reader(self) -> ModelReader:
        """See `ModelHost`."""
        return self.offered.reader()

    def change(self, how: Callable[[State], None]) -> None:
        """See `ModelHost`. The loop's work in between stays."""
        changed = {name: value.clone() for name, value in self.known.items()}
        how(changed)
        change = {name: value.sub_(self.known[name]) for name, value in changed.items()}
        room = _room_for(changed)
        self._loop.between_steps(lambda: self._loop.add(change, room))
        self._loop.keep()

    def replace(self, merged: State) -> tuple[float, float]:
        """See `ModelHost`.

        The losses are the means of the loop's next and last ones; both 0 if the loop reports none.
        """
        self._candidate = merged
        self._is_added = False
        change = {name: value - self.known[name] for name, value in merged.items()}
        loop = self._loop
        room = _room_for(change)
        if self.steps >= NEW_STEPS and not _norm(change) <= CHANGE_MAX * _norm(self.known):
            return math.nan, math.nan

        def add() -> tuple[float, int]:
            before = loop.mean_loss()
            loop.add(change, room)
            loop.forget_losses()
            return before, loop.steps

        before, at = loop.between_steps(add)
        after = loop.between_steps(loop.mean_loss, at + JUDGING_STEPS)
        self._is_added = not loop.ended
        if loop.ended:
            return math.nan, math.nan  # too late
        return (0.0, 0.0) if math.isnan(before) or self._counter else (after, before)

    def roll_back(self) -> None:
        """See `ModelHost`."""
        if self._is_added:
            self._loop.between_steps(self._loop.roll_back)
            self._unsaid = False

    def keep(self) -> None:
        """See `ModelHost`."""
        self.offered.write(self._candidate)
        self._loop.keep()
        self._note(self._candidate, self.steps)
        self._merged = (self._candidate, self._loop.steps, time.monotonic())
        self._unsaid = True

    def loss_of(self, model: Model) -> float:
        """See `ModelHost`. Always NaN: a loop has no data to test a model on."""
        return math.nan

    # --- files ------------------------------------------------------------------------------------

    def _note(self, state: State, steps: int) -> None:
        """Note the model for checkpoints, unless the loop has ended meanwhile with a newer one."""
        with self._lock:
            if not self._finished:
                self.known = state
                self.steps = steps

    def _checkpoint(self, path: Path, metadata: dict[str, str]) -> CheckpointResult:
        """Save the model that peers know, which is at most a round old."""
        began = time.perf_counter()
        state: dict[str, Any] = {}
        if self._sum is not None:
            self._sum.checkpoint()
            self.steps = self._loop.steps
            state = {"sum": self._sum.agreed.hex()}
        state |= self._budget.checkpoint()
        own = {"steps": str(self.steps), "schema": self._schema.digest.hex(), "partial": "yes"}
        whole = {f"model.{name}": value for name, value in self._whole().items()}
        digest, size = write_checkpoint(
            path, whole, state, {**metadata, **own}, self._connection.heartbeat.beat
        )
        return CheckpointResult(digest, size, self.steps, time.perf_counter() - began)


def _settle(future: Future[None], error: ConfigError | DiskError | None) -> None:
    """Set a future's result or error, unless it has one."""
    if not future.done():
        future.set_result(None) if error is None else future.set_exception(error)


def _room_for(state: State) -> State:
    """Allocate memory for a copy in this thread, so that the loop needn't wait for it."""
    return {name: torch.zeros_like(value).fill_(0) for name, value in state.items()}


def _norm(state: State) -> float:
    """Return the norm of all tensors together; not finite if a value isn't."""
    return math.sqrt(sum(float(value.float().square().sum()) for value in state.values()))


def _measured(test: Mapping[str, float], name: str) -> float:
    """Return the figure called `name`, or a similar one such as `val_loss`, but not that of
    training; NaN if there is none.
    """
    found = [key for key in test if re.fullmatch(rf"(?!train)(.*[_/])?{name}", key)]
    return float(test[min(found, key=len)]) if found else math.nan
