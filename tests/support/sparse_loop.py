"""A custom loop in `sparse` mode, whose trainer a test drives in place of a node."""

import math
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any, Self

import pytest
import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from p2pnode.config.privacy import Private
from p2pnode.ipc.calls import Publish
from p2pnode.ipc.messages import PrepareRun, RestoreSum, Start, TrainerSettings
from p2pnode.ipc.service import Connection
from p2pnode.ipc.watchdog import Heartbeat
from p2pnode.learning.changes import Change, Changes
from p2pnode.learning.files.initial_buffers import InitialBuffers
from p2pnode.learning.privacy.loop_budget import StepCounter
from p2pnode.learning.sparse.learner import SparseLearner
from p2pnode.loop.host.model import LoopModel
from p2pnode.loop.host.unshared import FrozenRecord
from p2pnode.loop.host.validation import Evaluate
from p2pnode.loop.sessions.context import LoopContext
from p2pnode.loop.sessions.server import LoopServer
from p2pnode.loop.sessions.session import LoopSession
from p2pnode.loop.swarm import Swarm
from p2pnode.protocols.api.jobs import Apply, Fingerprint, Request, StepsTaken, Terms
from p2pnode.protocols.encoding import tensors
from p2pnode.protocols.ledger.settings import entry_code
from p2pnode.protocols.sparse import model as sparse_model
from p2pnode.protocols.sparse import sync_interval
from p2pnode.protocols.sparse.stride import StrideLimit
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.protocols.wire.identity import PeerId, author_of, log_id
from p2pnode.protocols.wire.merkle import Digest

WEIGHTS = 400
ON_HOLD = Terms(first=0, count=0, is_on_hold=True)


def disable_stride_limit(monkeypatch: pytest.MonkeyPatch) -> None:
    """For tests that set weights by hand, and expect every round to be published."""
    monkeypatch.setattr(StrideLimit, "allows", lambda self, stride, peer_strides, **options: True)


def treat_models_as_large(monkeypatch: pytest.MonkeyPatch) -> None:
    """Publish in fragments, and keep short-lived vectors in half precision."""
    monkeypatch.setattr(sync_interval, "FRAGMENT_PARAMETERS_MIN", 1)
    monkeypatch.setattr(sparse_model, "SMALL_PARAMETERS_MAX", 0)


def dense_changes(delta: tensors.State) -> Changes:
    """Return the changes that add `delta` to the parameters of the same names."""
    return {name: Change(0, value.flatten()) for name, value in delta.items()}


def reported(swarm: Swarm) -> Mapping[str, float]:
    """Return the loop's metrics, which its node reads only from time to time."""
    assert swarm._member.trainer is not None
    return swarm._member.trainer.metrics.values


class NoConnection(Connection):
    """Tests call `LoopServer.answer` themselves, so no thread has to listen for requests."""

    def __init__(self) -> None:
        self.interrupt = threading.Event()
        self.heartbeat = Heartbeat(lambda seconds: None)

    def close(self) -> None:
        pass


class RecordingPort:
    """Stands in for a node; see `exchange.Port`."""

    def __init__(self) -> None:
        self.terms = ON_HOLD
        self.results: list[StepsTaken] = []
        self.wake: Callable[[], None] = lambda: None

    def publish(self, call: Publish) -> None:
        self.results.append(call.result)
        self.terms = ON_HOLD


def trainer_of(
    loop: LoopModel,
    *,
    evaluate: Evaluate | None = None,
    counter: StepCounter | None = None,
    port: RecordingPort | None = None,
) -> LoopServer:
    """Return the trainer of an open-ended loop that has no node."""
    frozen = FrozenRecord(loop.model)
    context = LoopContext(
        loop=loop,
        schema=tensors.schema_of(loop.model, loop.names, frozen.digest).widened(),
        buffers=InitialBuffers(loop.model),
        frozen=frozen,
        samples=0,
        evaluate=evaluate,
        counter=counter,
    )
    return LoopServer(NoConnection(), context, loop.parameters.copy(), port or RecordingPort())


class Loop:
    """A training loop that moves all weights toward `target`, together with its trainer.

    A subclass may pass its own `model`, and override `step`. No clock or thread is involved.

    Attributes:
        entries: All entries that it has published.
        peers: The authors that its terms name.
    """

    def __init__(
        self,
        author: int,
        target: float,
        directory: Path,
        stack: ExitStack,
        dtype: torch.dtype = torch.float32,
        *,
        weights: int = WEIGHTS,
        initial: float = 0.0,
        saved: Path | None = None,
        model: nn.Module | None = None,
        evaluate: Evaluate | None = None,
        counter: StepCounter | None = None,
        private: Private | None = None,
    ) -> None:
        self.entries: list[EntryRange] = []
        self.peers: tuple[PeerId, ...] = ()
        self.port = RecordingPort()
        self.port.wake = lambda: self.session.exchange.inspect()
        self.log = log_id(PeerId(bytes([author]) * 32), 0)
        self._target = target
        if model is None:
            model = nn.Linear(weights, 1, bias=False, dtype=dtype)
            nn.init.constant_(model.weight, initial)
        self.model: Any = model
        self.loop = LoopModel(self.model, frozenset(tensors.parameters_of(model)))
        self.trainer = trainer_of(self.loop, evaluate=evaluate, counter=counter, port=self.port)
        stack.callback(self.trainer.close)
        settings = TrainerSettings(
            "custom-loop",
            mode="sparse",
            swarm=bytes(16),
            author=author_of(self.log),
            resume=saved,
            private=private,
        )
        (directory / str(author) / "blobs").mkdir(parents=True, exist_ok=True)
        self.trainer.answer(PrepareRun(directory / str(author)))
        self.ready = self.trainer.answer(Start(settings, directory / str(author) / "blobs"))

    def restore(
        self, *spans: EntryRange, checkpoint: Digest | None = None, begins: bool = True
    ) -> Self:
        """Restore the loop's state as the node and `join` do."""
        self.trainer.answer(
            RestoreSum(checkpoint, tuple((span.log, span.first + 1) for span in spans))
        )
        self.trainer.answer(Apply(spans))
        self.trainer.answer(Fingerprint())
        point = self.trainer.restored.result(0)
        self.loop.parameters.load(point.weights)
        self.loop.unshared.load(point.unshared)
        if begins:
            self.session.begin(self.loop.steps)
        self.session.exchange.share_max = math.inf  # So that no round depends on the clock.
        return self

    def ask(self, request: Request[Any]) -> Any:
        """Answer a request, and let its changes reach the model, as the next step would."""
        result = self.trainer.answer(request)
        self.exchange()
        return result

    def exchange(self) -> None:
        self.loop.exchange(self.session.exchange.work())

    def allow(self, **changes: Any) -> None:
        """Set the terms for one fragment in a swarm of two."""
        model = self.learner.model
        terms = Terms(
            model.position,
            model.code.slices,
            authors=2,
            peers=self.peers,
            is_finishing=self.loop.has_ended,
        )
        self.port.terms = replace(terms, **changes)

    def part(self, *receivers: Loop, **terms: Any) -> StepsTaken:
        """Step until there is a result for the node, and pass its entries on."""
        self.allow(**terms)
        if self.loop.has_ended:
            self.session.exchange.publish_after_end()
        while not self.port.results:
            assert not self.loop.has_ended, "nothing was due"
            self.step()
            self.exchange()
        result = self.port.results.pop()
        if result.codes:
            self.entries.append(EntryRange(self.log, result.first, result.codes))
            for receiver in receivers:
                receiver.ask(Apply((self.entries[-1],)))
        return result

    def round(self, *receivers: Loop, **terms: Any) -> StepsTaken:
        """Complete a round, and pass its entries on."""
        while (result := self.part(*receivers, **terms)).is_partial:
            pass
        return result

    def train_with(self, peer: Loop, *, rounds: int) -> None:
        for _ in range(rounds):
            self.round(peer)
            peer.round(self)

    def finish(self, *receivers: Loop) -> None:
        """End the loop, and publish its last updates."""
        self.loop.end()
        while not self.part(*receivers).is_last:
            pass

    def step(self) -> None:
        with torch.no_grad():
            self.model.weight += 0.05 * (self._target - self.model.weight)
        self.loop.step(float((self._target - self.model.weight.detach()).abs().max()))

    @property
    def entry_bytes(self) -> int:
        return entry_code(self.ready.code).entry_bytes

    @property
    def learner(self) -> SparseLearner:
        return self.session.learner

    @property
    def session(self) -> LoopSession:
        return self.trainer.session

    @property
    def shared(self) -> Tensor:
        """The shared model in float32, even if the loop has less precision."""
        with self.session.reading():
            return self.learner.model.shared_parameters().view(self.model.weight.shape)


class TableLoop(Loop):
    """Learns four classes of 16 features.

    Args:
        rate: Returns the learning rate of a step.
        momentum: That of SGD. By default, the optimizer is Adam.
        classes: The only ones that it has samples of.
        shift: Is added to the labels.
        evaluates: Whether the trainer gets `held_out_loss`.

    Attributes:
        evaluations: The thread of each call of `held_out_loss`.
    """

    def __init__(
        self,
        author: int,
        directory: Path,
        stack: ExitStack,
        *,
        rate: Callable[[int], float] = lambda step: 0.003,
        momentum: float | None = None,
        classes: Sequence[int] = range(4),
        shift: int = 0,
        evaluates: bool = False,
        saved: Path | None = None,
    ) -> None:
        torch.manual_seed(0)
        model = nn.Sequential(nn.Linear(16, 32), nn.ReLU(), nn.Linear(32, 4))
        model.register_parameter("unused", nn.Parameter(torch.zeros(200)))
        evaluate = self.held_out_loss if evaluates else None
        super().__init__(author, 0.0, directory, stack, model=model, saved=saved, evaluate=evaluate)
        self.evaluations: list[threading.Thread] = []
        self.rate = rate
        self._generator = torch.Generator().manual_seed(author)
        inputs = torch.randn(2500, 16, generator=self._generator)
        labels = (inputs[:, :4].argmax(1) + shift) % 4
        is_kept = torch.isin(labels, torch.tensor(classes))
        self._inputs = inputs[is_kept]
        self._labels = labels[is_kept]
        self._optimizer = (
            torch.optim.Adam(model.parameters())
            if momentum is None
            else torch.optim.SGD(model.parameters(), momentum=momentum)
        )

    def step(self) -> None:
        batch = torch.randint(500, len(self._labels), (32,), generator=self._generator)
        loss = cross_entropy(self.model(self._inputs[batch]), self._labels[batch])
        self._optimizer.param_groups[0]["lr"] = self.rate(self.loop.steps)
        self._optimizer.zero_grad()
        loss.backward()  # type: ignore[no-untyped-call]
        self._optimizer.step()
        self.loop.step(loss)

    @torch.no_grad()
    def held_out_loss(self) -> Tensor:
        self.evaluations.append(threading.current_thread())
        return cross_entropy(self.model(self._inputs[:500]), self._labels[:500])

    @torch.no_grad()
    def accuracy(self, weights: tensors.Model | None = None) -> float:
        """Return the held-out accuracy of `weights`, or of the loop's model."""
        outputs = torch.func.functional_call(self.model, dict(weights or {}), (self._inputs[:500],))
        return float((outputs.argmax(1) == self._labels[:500]).float().mean())

    def shared_accuracy(self) -> float:
        return self.accuracy(self.session.shared_weights())
