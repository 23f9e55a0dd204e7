"""Members that learn the same problem on either host, driven by a node's requests in one thread."""

import math
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.nn.functional import cross_entropy

from p2pnode.ipc.calls import Publish
from p2pnode.ipc.messages import PrepareRun, RestoreSum, SaveModel, Start, TrainerSettings
from p2pnode.loop.host.model import LoopModel
from p2pnode.loop.sessions.server import LoopServer
from p2pnode.protocols.api.jobs import Apply, Fingerprint, Request, StepsTaken, TakeSteps, Terms
from p2pnode.protocols.encoding.tensors import State
from p2pnode.protocols.ledger.settings import entry_code
from p2pnode.protocols.sparse.code import SLICE
from p2pnode.protocols.wire.entries import EntryRange
from p2pnode.protocols.wire.identity import PeerId, author_of, log_id
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.tasks.runner.session import TaskSession
from p2pnode.tasks.task import Shard, Task
from tests.support.sparse_loop import trainer_of

SLICES = 5
ON_HOLD = Terms(0, 0, is_on_hold=True)
# A session loads its task by name, so `Member` passes the task through this list.
_next_task: list[Task] = []


def next_task(shard: Shard) -> Task:
    return _next_task.pop()


class Member:
    """Learns four classes of 16 features. An unused parameter pads the model to `SLICES` slices.

    It is also the `Port` of its loop.

    Args:
        host: `task` or `loop`.
        shift: Is added to the labels.
        local: The name of a parameter that is not shared.
    """

    def __init__(
        self,
        number: int,
        *,
        host: str,
        directory: Path,
        stack: ExitStack,
        dtype: torch.dtype = torch.float32,
        shift: int = 0,
        local: str = "",
        resume: Path | None = None,
    ) -> None:
        torch.manual_seed(0)
        self.model: Any = nn.Sequential(nn.Linear(16, 32), nn.ReLU(), nn.Linear(32, 4))
        self.model.padding = nn.Parameter(torch.ones((SLICES - 1) * SLICE))
        self.model.to(dtype)
        torch.manual_seed(number)
        self._inputs = torch.randn(2500, 16).to(dtype)
        self._labels = (self._inputs[:, :4].argmax(1) + shift) % 4
        self.log = log_id(PeerId(bytes([number]) * 32), 0)
        self.entries: list[EntryRange] = []
        self.published = 0
        self.terms = ON_HOLD
        self._results: list[StepsTaken] = []
        self.blobs = directory / str(number) / "blobs"
        self.blobs.mkdir(parents=True, exist_ok=True)
        names = frozenset(name for name, _ in self.model.named_parameters() if name != local)
        settings = TrainerSettings(
            f"{__name__}:next_task",
            mode="sparse",
            swarm=bytes(16),
            author=author_of(self.log),
            resume=resume,
        )
        self.trainer: TaskSession | LoopServer
        if host == "task":
            task = Task(
                model=self.model,
                train_data=(self._inputs[500:], self._labels[500:]),
                test_data=(self._inputs[:500], self._labels[:500]),
                loss=cross_entropy,
                optimizer=lambda parameters: torch.optim.SGD(parameters, 0.1),
                share=sorted(names) if local else None,
            )
            _next_task.append(task)
            self.trainer = TaskSession(settings, self.blobs)
        else:
            self._optimizer = torch.optim.SGD(self.model.parameters(), 0.1)
            self._loop = LoopModel(self.model, names)
            self.trainer = trainer_of(self._loop, evaluate=self._held_out_loss, port=self)
            stack.callback(self.trainer.close)
            self.trainer.answer(PrepareRun(self.blobs.parent))
        self.ready = self.trainer.answer(Start(settings, self.blobs))
        if resume is None:
            self.restore()

    def ask(self, request: Request[Any]) -> Any:
        """Answer a request. A loop then exchanges, as at its next step."""
        if not isinstance(self.trainer, LoopServer) or not self.trainer.loaded.is_set():
            return self.trainer.answer(request)
        exchange = self.trainer.session.exchange
        exchange.share_max = math.inf  # So that no round depends on the clock.
        if isinstance(request, TakeSteps):
            self.terms = request
            while not self._results:
                if not exchange.owes_fragment:
                    self._step()
                self._loop.exchange(exchange.work())
            self.terms = ON_HOLD
            return self._results.pop()
        result = self.trainer.answer(request)
        self._loop.exchange(exchange.work())
        return result

    def publish(self, call: Publish) -> None:
        self._results.append(call.result)

    def wake(self) -> None:
        assert isinstance(self.trainer, LoopServer)
        self.trainer.session.exchange.inspect()

    def restore(self, *authors: Member) -> None:
        """Replay the entries of `authors`, as a node does when it starts."""
        self.ask(RestoreSum(None, tuple((each.log, each.published) for each in authors)))
        self.ask(Apply(tuple(entries for each in authors for entries in each.entries)))
        self.ask(Fingerprint())
        if isinstance(self.trainer, LoopServer):
            point = self.trainer.restored.result(0)
            self._loop.parameters.load(point.weights)
            self._loop.unshared.load(point.unshared)
            self.trainer.loaded.set()
            self.trainer.session.begin(self._loop.steps)

    def round(self, *receivers: Member, count: int = SLICES, **plans: Any) -> StepsTaken:
        """Complete a round, and pass each fragment on. `plans` are fields of the job."""
        while True:
            job = TakeSteps(self.published, count, authors=2, **plans)
            result: StepsTaken = self.ask(job)
            if result.codes:
                self.entries.append(EntryRange(self.log, self.published, result.codes))
                self.published += len(result.codes) // entry_code(self.ready.code).entry_bytes
                for receiver in receivers:
                    receiver.ask(Apply((self.entries[-1],)))
            if not result.is_partial:
                return result

    def train(self, rounds: int, *receivers: Member) -> list[StepsTaken]:
        return [self.round(*receivers) for _ in range(rounds)]

    def fetch(self, peer: Member, digest: Digest) -> None:
        (self.blobs / digest.hex()).write_bytes((peer.blobs / digest.hex()).read_bytes())

    def local(self) -> State:
        return {name: value.detach().clone() for name, value in self.model.named_parameters()}

    def exported(self) -> State:
        path = self.blobs.parent / "exported.safetensors"
        self.ask(SaveModel(path, {}))
        return {name: value.clone() for name, value in load_file(path).items()}

    def accuracy(self) -> float:
        predictions = self.model(self._inputs[:500]).argmax(1)
        return float((predictions == self._labels[:500]).float().mean())

    @torch.no_grad()
    def _held_out_loss(self) -> Tensor:
        return cross_entropy(self.model(self._inputs[:500]), self._labels[:500])

    def _step(self) -> None:
        batch = torch.randint(500, len(self._labels), (32,))
        loss = cross_entropy(self.model(self._inputs[batch]), self._labels[batch])
        self._optimizer.zero_grad()
        loss.backward()  # type: ignore[no-untyped-call]
        self._optimizer.step()
        self._loop.step(loss)


Join = Callable[..., Member]
