"""Check that all ranks of a job make a collective call, and serve the calls that one makes alone.

A collective call that some rank skips hangs, or pairs up with an unrelated one, such as DDP's. So
ranks first meet in the process group's key-value store, where waiting does no harm. A rank that is
only slow is waited for as long as torch would wait. An earlier error needs evidence: another rank
has left or waits in a different call, or all others have moved on to further collective calls.

A thread on each rank publishes that evidence, because the loop's thread may be blocked. On rank 0
it also provides the shared weights, so that any rank can load them by itself.
"""

import json
import secrets
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NamedTuple

import safetensors.torch
import torch.distributed as dist

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.notices import notify
from p2pnode.protocols.encoding.streamed import copy_to_cpu
from p2pnode.protocols.encoding.tensors import Model

if TYPE_CHECKING:
    from torch._C._distributed_c10d import Store

PUBLISH_INTERVAL_S = 0.5
EVIDENCE_AFTER_S = 3.0  # Several publishing intervals, so that positions are current.
NOTICE_AFTER_S = 15.0
POLL_INTERVAL_S_MIN = 0.0001
POLL_INTERVAL_S_MAX = 0.05
CHUNK_BYTES = 4 << 20  # A TCPStore refuses values above 8 MiB.

_RULES = {
    "join": "every rank must call join(), so move it out of `if rank == 0:`",
    "step": (
        "every rank must call step() equally often, so give all ranks the same number of batches, "
        "as DistributedSampler does"
    ),
    "shared": "every rank must enter shared() here, so put `if rank == 0:` inside the block",
    "mean": "every rank must call mean(), so move it out of `if rank == 0:`",
    "close": "every rank must call close(), after the same number of steps",
}
_LEFT = "left"


class _Position(NamedTuple):
    meetings: int  # Number of meetings that the rank has completed.
    call: str  # The call in which it waits, `_LEFT`, or nothing.
    collectives: int  # Number of collective calls that it has begun since the last meeting.


class Rendezvous:
    """One rank's access to the other ranks outside collective calls.

    Creating it is the meeting for `join`.

    Args:
        broadcast: Returns the number that rank 0 passed.
        mesh: The device mesh of a sharded model, or None.

    Raises:
        ConfigError: Not all ranks arrived within the process group's timeout.
    """

    def __init__(self, broadcast: Callable[[int], int], mesh: Any = None) -> None:
        self._rank = dist.get_rank()
        self._size = dist.get_world_size()
        self._mesh = mesh
        self._open_store: Store | None = dist.distributed_c10d._get_default_store()
        self._timeout_s = self._store.timeout.total_seconds()  # type: ignore[attr-defined]
        self._meetings = Counter[str]()
        self._num_meetings = 0
        self._call = ""
        self._stopping = threading.Event()
        self._thread: threading.Thread | None = None
        self._read_weights: Callable[[], Model | None] = lambda: None
        self._position_lock = threading.Lock()
        self._published: _Position | None = None
        self._weights_lock = threading.Lock()
        self._weights: dict[int, Model | None] = {}  # By the number of meetings; at most one.

        self._meet_for_join()
        # The store may outlast this job, as when torchrun restarts it.
        self._prefix = f"p2pnode/{broadcast(secrets.randbits(62))}"
        self._collectives_before = self._count_collectives()

    def start(self, read_weights: Callable[[], Model | None]) -> None:
        """Start the thread. On rank 0, it calls `read_weights` for the shared weights."""
        self._read_weights = read_weights
        self._thread = threading.Thread(target=self._serve, name="p2pnode-ranks", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """Notify the other ranks that this rank has left, and release the store."""
        if self._open_store is None:
            return
        self._stopping.set()
        if self._thread is not None:
            self._thread.join()
        self._call = _LEFT
        with suppress(RuntimeError):  # The store ends with the process that hosts it.
            self._publish()
            self._store.delete_key(_join_key(self._rank))
        self._open_store = None
        self._mesh = None
        self._weights = {}

    def meet(self, call: str) -> None:
        """Wait until all ranks have reached `call`: "step", "shared", "mean" or "close".

        Raises:
            ConfigError: Some rank will not arrive. The meeting then does not count.
        """
        key = f"{self._prefix}/arrivals/{call}"
        expected = (self._meetings[call] + 1) * self._size
        self._call = call
        try:
            if self._store.add(key, 1) < expected:
                self._wait(call, lambda: int(self._store.get(key)) >= expected)
        except BaseException:
            self._call = ""
            with suppress(RuntimeError):
                self._store.add(key, -1)
                self._publish()
            raise
        self._call = ""
        self._meetings[call] += 1
        self._collectives_before = self._count_collectives()
        self._num_meetings += 1
        self._weights = {}

    def shared_weights(self) -> Model | None:
        """Return rank 0's shared weights. Between two meetings, all ranks get the same.

        Raises:
            ConfigError: Rank 0 has left, or does not answer.
        """
        if self._rank == 0:
            return self._current_weights()
        offer = f"{self._prefix}/offer/{self._num_meetings}"
        self._store.set(f"{self._prefix}/wanted", str(self._num_meetings))
        for waited_s in _polling():
            if self._store.check([offer]):
                break
            leader = self._position_of(0)
            if waited_s > self._timeout_s or (leader is not None and leader.call == _LEFT):
                raise _mismatch("shared", "rank 0 has left the swarm", _RULES["close"])
        num_chunks = int(self._store.get(offer))
        data = b"".join(self._store.get(f"{offer}/{index}") for index in range(num_chunks))
        return safetensors.torch.load(data) if data else None

    @property
    def _store(self) -> Store:
        assert self._open_store is not None, "not used after stop"
        return self._open_store

    # Waiting

    def _meet_for_join(self) -> None:
        self._store.set(_join_key(self._rank), "")
        keys = [_join_key(rank) for rank in range(self._size)]
        has_notified = False
        for waited_s in _polling():
            if self._store.check(keys):
                return
            if waited_s > self._timeout_s:
                self._store.delete_key(_join_key(self._rank))
                raise _mismatch("join", f"not all ranks arrived in {waited_s:.0f} s")
            # A rank that has not joined publishes nothing, so there is never evidence.
            if waited_s > NOTICE_AFTER_S and not has_notified:
                has_notified = True
                self._notify_waiting("join")

    def _wait(self, call: str, have_all_come: Callable[[], bool]) -> None:
        has_notified = False
        next_check_s = EVIDENCE_AFTER_S
        for waited_s in _polling():
            others = {}
            if waited_s >= next_check_s:
                next_check_s = waited_s + PUBLISH_INTERVAL_S
                others = self._other_positions()
            if have_all_come():  # After the positions, which may be from after this meeting.
                return
            collectives = self._position().collectives
            ahead = [rank for rank, other in others.items() if other.collectives > collectives]
            for rank, other in others.items():
                if other.call == _LEFT:
                    raise _mismatch(call, f"rank {rank} has left the swarm")
                if other.call not in ("", call):
                    rules = f"{_RULES[call]}, and {_RULES[other.call]}"
                    raise _mismatch(call, f"rank {rank} is in {other.call}()", rules)
            # Fewer are no proof: Gloo also counts `send` and `recv`, which differ between ranks.
            if len(ahead) == self._size - 1:
                raise _mismatch(call, "the other ranks have continued without it")
            if waited_s > self._timeout_s:
                raise _mismatch(call, f"not all ranks arrived in {waited_s:.0f} s")
            if ahead and waited_s > NOTICE_AFTER_S and not has_notified:
                has_notified = True
                self._notify_waiting(call)

    def _notify_waiting(self, call: str) -> None:
        notify(f"rank {self._rank} is waiting for other ranks in {call}()", _RULES[call])

    # Positions

    def _position(self) -> _Position:
        # In this order, a meeting that ends meanwhile gives a position that is ignored or too low.
        meetings = self._num_meetings
        collectives = self._count_collectives() - self._collectives_before
        return _Position(meetings, self._call, collectives)

    def _count_collectives(self) -> int:
        """Return 0 if the process group is destroyed, or if its backend does not count."""
        try:
            groups: Iterable[Any] = [dist.group.WORLD]
            if self._mesh is not None:
                groups = {*groups, *self._mesh.get_all_groups()}
            return sum(group._get_sequence_number_for_group() for group in groups)
        except AttributeError, RuntimeError, ValueError:
            return 0

    def _publish(self) -> None:
        with self._position_lock:
            if (position := self._position()) != self._published:
                self._store.set(f"{self._prefix}/position/{self._rank}", json.dumps(position))
                self._published = position

    def _position_of(self, rank: int) -> _Position | None:
        key = f"{self._prefix}/position/{rank}"
        return _Position(*json.loads(self._store.get(key))) if self._store.check([key]) else None

    def _other_positions(self) -> dict[int, _Position]:
        """Return the positions that other ranks have published since the last meeting."""
        positions = {rank: self._position_of(rank) for rank in range(self._size)}
        return {
            rank: position
            for rank, position in positions.items()
            if rank != self._rank and position and position.meetings == self._num_meetings
        }

    # The thread

    def _serve(self) -> None:
        published_at = 0.0
        offers: dict[int, list[str]] = {}
        with suppress(RuntimeError):  # The store ends with the process that hosts it.
            while not self._stopping.wait(POLL_INTERVAL_S_MAX):
                if time.monotonic() > published_at + PUBLISH_INTERVAL_S:
                    self._publish()
                    published_at = time.monotonic()
                if self._rank == 0:
                    self._update_offers(offers, self._num_meetings)
            self._withdraw(offers, before=self._num_meetings)

    def _update_offers(self, offers: dict[int, list[str]], meetings: int) -> None:
        """Write the shared weights to the store if a rank wants them. `offers` has their keys."""
        self._withdraw(offers, before=meetings)
        wanted = f"{self._prefix}/wanted"
        if offers or not self._store.check([wanted]) or int(self._store.get(wanted)) != meetings:
            return
        weights = self._current_weights()
        data = b""
        if weights is not None:
            copies = copy_to_cpu(weights)
            data = safetensors.torch.save(copies)
        offer = f"{self._prefix}/offer/{meetings}"
        starts = range(0, len(data), CHUNK_BYTES)
        offers[meetings] = [offer]
        for index, start in enumerate(starts):
            offers[meetings].append(f"{offer}/{index}")
            self._store.set(f"{offer}/{index}", data[start : start + CHUNK_BYTES])  # type: ignore[arg-type]
        self._store.set(offer, str(len(starts)))

    def _withdraw(self, offers: dict[int, list[str]], *, before: int) -> None:
        """Delete old offers. No rank is reading them, because all have come to a later meeting."""
        for meetings in [meetings for meetings in offers if meetings < before]:
            for key in offers.pop(meetings):
                self._store.delete_key(key)

    def _current_weights(self) -> Model | None:
        with self._weights_lock:
            meetings = self._num_meetings
            cache = self._weights
            if meetings not in cache:
                cache[meetings] = self._read_weights()
            return cache[meetings]


def _join_key(rank: int) -> str:
    return f"p2pnode/joined/{rank}"


def _polling() -> Iterator[float]:
    """Yield the seconds since the start. Each pause is a tenth of them, to keep the delay small."""
    started = time.monotonic()
    while True:
        waited_s = time.monotonic() - started
        yield waited_s
        time.sleep(min(max(waited_s / 10, POLL_INTERVAL_S_MIN), POLL_INTERVAL_S_MAX))


def _mismatch(call: str, finding: str, rule: str = "") -> ConfigError:
    return ConfigError(
        f"{call}() cannot complete on this rank: {finding}",
        rule or _RULES[call],
        code=ErrorCode.RANKS_OUT_OF_STEP,
        subject=call,
    )
