"""The test driver for several cores: a virtual clock, links, and crashes.

`Swarm` moves frames and blobs between nodes. Who answers a core's jobs depends on its `Node`:

- `fake_nodes.FakeNode` trains and merges random bytes.
- `fake_ledgers.LedgerNode` publishes random entries, and its sum is a dict.
- `planned_loops.Loop` counts the steps of a planned run.
- `members.Member` has a real learner.
- `overlay.Machine` has no jobs, and uses the simulator's network.

Unlike a scenario of the simulator, a test can treat each node differently, and wait for an event.
"""

import heapq
import itertools
import math
import random
from collections import Counter, deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from hashlib import sha256
from typing import Any

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.core.core import Core
from p2pnode.protocols.ledger.ledger import Ledger
from p2pnode.protocols.rounds.status import LedgerStatus
from p2pnode.protocols.transfer.blob_server import blob_frames
from p2pnode.protocols.wire import merkle
from p2pnode.protocols.wire.codec import encode
from p2pnode.protocols.wire.merkle import Digest, Tree
from p2pnode.protocols.wire.messages import Chunk, Message
from p2pnode.simulations.environment.world import Action, World
from tests.support.core import address, identity, ledger_mode, make_core

LATENCY_S = 0.01
TICK_S_MIN = 1e-3
QUANTUM_S = 0.02  # How long one stream may use a throttled link before the next has its turn.
FRAME_OVERHEAD_BYTES = 40


class Node:
    """A core and its blobs. Subclasses answer its jobs.

    Attributes:
        options: For `make_core`, at each start.
        life: Increases with each stop, which cancels the pending events.
    """

    swarm: Swarm
    number: int
    core: Core

    def __init__(self, **options: Any) -> None:
        self.options = options
        self.blobs: dict[Digest, bytes] = {}
        self.life = 0
        self.is_running = False
        self._chunks: dict[Digest, dict[int, bytes]] = {}
        self._tick_at = math.inf

    @property
    def status(self) -> LedgerStatus:
        return ledger_mode(self.core).status()

    @property
    def ledger(self) -> Ledger:
        return ledger_mode(self.core).ledger

    def make_core(self, **options: Any) -> Core:
        return make_core(self.number, now=self.swarm.now, **options)

    def boot(self, **options: Any) -> None:
        self.core = self.make_core(**self.options | options)
        self.is_running = True

    def halt(self) -> None:
        self.life += 1
        self.is_running = False
        self._chunks.clear()
        self._tick_at = math.inf

    def handle(self, event: Any) -> None:
        for effect in self.process(event):
            self.carry_out(effect)
        due = max(self.core.deadline, self.swarm.now + TICK_S_MIN)
        if due < self._tick_at:
            self._tick_at = due
            self.swarm.world.at(due, self._tick)

    def process(self, event: Any) -> list[fx.Effect]:
        return self.core.handle(event, self.swarm.now)

    def carry_out(self, effect: fx.Effect) -> None:
        swarm = self.swarm
        match effect:
            case fx.Send(peer, data):
                self.send(swarm.numbers[peer], data)
            case fx.Dial():
                swarm.dial(self.number, effect)
            case fx.Hangup(peer):
                swarm.cut(self.number, swarm.numbers[peer], after_s=2 * swarm.latency_s)
            case fx.SendBlob(peer, digest, first, count):
                tree = swarm.trees[digest]
                for frame in blob_frames(digest, self.blobs[digest], tree, first, count):
                    self.send(swarm.numbers[peer], frame)
            case fx.WriteChunk(digest, size, offset, data, leaf):
                assert leaf == swarm.trees[digest].levels[0][offset // merkle.CHUNK_BYTES]
                chunks = self._chunks.setdefault(digest, {})
                assert offset not in chunks, "a chunk is written once"
                chunks[offset] = bytes(data)
                if sum(map(len, chunks.values())) == size:
                    self.keep(b"".join(chunks[at] for at in sorted(chunks)))
            case fx.Discard(digest):
                self.blobs.pop(digest, None)
                self._chunks.pop(digest, None)

    def send(self, receiver: int, data: bytes) -> None:
        self.swarm.transmit(self.number, receiver, data)

    def post(self, event: Any, delay_s: float = 0.0) -> None:
        self.swarm.post(self.number, event, delay_s)

    def keep(self, data: bytes) -> Digest:
        tree = Tree.of(data)
        self.blobs[tree.digest] = data
        self.swarm.trees[tree.digest] = tree
        return tree.digest

    def check_sum(self, other: Any) -> None:
        """Assert what must hold once this node has settled with another."""

    def _tick(self) -> None:
        if self.swarm.now >= self._tick_at:  # Otherwise an earlier tick has replaced this tick.
            self._tick_at = math.inf
            if self.number not in self.swarm.frozen:
                self.handle(ev.Tick())


class _World(World):
    def step(self) -> None:
        self.now, _, action = heapq.heappop(self._queue)
        action()


class Swarm:
    """Nodes in virtual time, numbered from 0. None runs until it is started.

    Attributes:
        poll_s: How often `run_until` checks its condition. With 0, it does after each event.
        bytes_per_s: Of each link, in each direction.
        loss: The fraction of frames that are dropped at random.
        drops: Given its sender and its bytes, returns True for a frame that is dropped.
        delay_s: Given its receiver and its bytes, returns the additional delay of a frame.
        frozen: These nodes miss all events, but their links stay up.
        links: The serial number of each connected pair's link.
        sent: Bytes by sender and receiver, with the overhead of each frame.
        received: Bytes by receiver.
        history: The effects that nodes have recorded, with their time and node.
    """

    def __init__(self, members: Iterable[Node], *, seed: int = 1, poll_s: float = 0.5) -> None:
        self.members: list[Any] = list(members)
        self.numbers = {identity(number).peer: number for number in range(len(self.members))}
        self.world = _World(seed)
        self.draw = random.Random(seed)
        self.poll_s = poll_s
        self.latency_s = LATENCY_S
        self.bytes_per_s = math.inf
        self.loss = 0.0
        self.drops: Callable[[int, bytes], bool] = lambda sender, data: False
        self.delay_s: Callable[[int, bytes], float] = lambda receiver, data: 0.0
        self.frozen: set[int] = set()
        self.links: dict[frozenset[int], int] = {}
        self.trees: dict[Digest, Tree] = {}
        self.sent = Counter[tuple[int, int]]()
        self.received = Counter[int]()
        self.history: list[tuple[float, int, Any]] = []
        self._serial = itertools.count(1)
        self._sides: dict[int, int] = {}
        self._free_at: dict[tuple[int, int], float] = {}  # By link and sender.
        self._uplinks: dict[int, _Pipe] = {}
        self._downlinks: dict[int, _Pipe] = {}
        self._stalled: dict[int, list[Action]] = {}
        for number, node in enumerate(self.members):
            node.swarm = self
            node.number = number

    @classmethod
    def started(cls, members: Iterable[Node], *, joins: bool = True, seed: int = 1) -> Swarm:
        """Start all nodes. With `joins`, those that know no peers get the address of node 0."""
        swarm = cls(members, seed=seed)
        for node in swarm.members:
            node.boot()
            knows_peers = node.options.get("neighbors") or node.options.get("contacts")
            if joins and node.number and not knows_peers:
                swarm.join(node.number, 0, delay_s=LATENCY_S * node.number)
        return swarm

    def __getitem__(self, number: int) -> Any:
        return self.members[number]

    # Time

    @property
    def now(self) -> float:
        return self.world.now

    def run(self, seconds: float) -> None:
        self.world.run(self.now + seconds)

    def run_until(
        self, is_done: Callable[[], object], seconds_max: float = 300.0, step_s: float = 0.0
    ) -> None:
        """Run until a condition holds, or fail. `step_s` overrides `poll_s`."""
        deadline = self.now + seconds_max
        while not is_done():
            assert self.now < deadline, "the condition did not come true"
            if seconds := step_s or self.poll_s:
                self.run(seconds)
            else:
                self.world.step()

    def every(self, seconds: float, action: Action) -> None:
        self.world.after(seconds, action)
        self.world.after(seconds, lambda: self.every(seconds, action))

    # Nodes

    def post(self, number: int, event: Any, delay_s: float = 0.0, link: int = 0) -> None:
        """Queue an event. It is dropped if the node stops, or if `link` breaks."""
        node = self[number]
        life = node.life

        def deliver() -> None:
            is_awake = node.is_running and node.life == life and number not in self.frozen
            if is_awake and (not link or link in self.links.values()):
                node.handle(event)

        self.world.after(delay_s, deliver)

    def inject(self, sender: int, receiver: int, message: Message, delay_s: float = 0.0) -> None:
        """Deliver a message that the sender's core has not sent."""
        self.post(receiver, ev.Frame(identity(sender).peer, encode(message)), delay_s)

    def join(self, number: int, *others: int, delay_s: float = 0.0) -> None:
        self.post(number, ev.Join(tuple(map(address, others))), delay_s)

    def start(self, *numbers: int, **options: Any) -> None:
        """Start nodes, or restart them as after a crash. They dial all running nodes."""
        self.stop(*numbers)
        for number in numbers:
            self[number].boot(**options)
        self._join_all(numbers)

    def stop(self, *numbers: int) -> None:
        """Crash nodes, which lose everything that is not on disk."""
        for number in numbers:
            self._disconnect([pair for pair in self.links if number in pair])
            self[number].halt()

    def _join_all(self, numbers: Iterable[int]) -> None:
        for number in numbers:
            others = [node.number for node in self.running if node.number != number]
            self.join(number, *others, delay_s=LATENCY_S * number)

    # Links

    def cut(self, first: int, second: int, *, after_s: float = 0.0) -> None:
        """Break the current link between two nodes, and notify both."""
        pair = frozenset((first, second))
        link = self.links.get(pair)

        def close() -> None:
            if link and self.links.get(pair) == link:
                self._disconnect([pair])

        self.world.after(after_s, close)

    def partition(self, *sides: Iterable[int]) -> None:
        self._sides = {number: index for index, side in enumerate(sides) for number in side}
        self._disconnect([pair for pair in self.links if not self.can_reach(*pair)])

    def heal(self, *, dials: bool = True) -> None:
        """End the partition. With `dials`, all nodes get each other's addresses."""
        self._sides = {}
        if dials:
            self._join_all(node.number for node in self.running)

    def meet(self, number: int, *others: int) -> None:
        """End the partition, and have one node dial others."""
        self.heal(dials=False)
        self.join(number, *others)

    def throttle(self, number: int, bytes_per_s: float) -> None:
        """Give a node an access link that all of its connections share."""
        self._uplinks[number] = _Pipe(self, bytes_per_s)
        self._downlinks[number] = _Pipe(self, bytes_per_s)

    def interrupt(self, number: int, seconds: float, *, is_silent: bool) -> None:
        """Hold a node's packets, as Wi-Fi does, or else close its connections, as a VPN does.

        No node is notified when the outage ends.
        """

        def restore() -> None:
            for deliver in self._stalled.pop(number):
                deliver()

        self._stalled[number] = []
        self.world.after(seconds, restore)
        if not is_silent:
            self._disconnect([pair for pair in self.links if number in pair])

    def can_reach(self, first: int, second: int) -> bool:
        is_stalled = first in self._stalled or second in self._stalled
        return self._sides.get(first) == self._sides.get(second) and not is_stalled

    def dial(self, number: int, dial: fx.Dial) -> None:
        other = int(dial.addresses[0].split("/")[2])
        pair = frozenset((number, other))
        if self[other] not in self.running or pair in self.links or not self.can_reach(*pair):
            self.post(number, ev.DialFailed(dial.peer, dial.addresses, "no answer"), self.latency_s)
            return
        self.links[pair] = next(self._serial)
        self.post(number, ev.PeerUp(identity(other).peer, dial.addresses[0], dialed=True))
        self.post(other, ev.PeerUp(identity(number).peer, f"/sim/{number}/in", dialed=False))

    def transmit(self, sender: int, receiver: int, data: bytes, delay_s: float = 0.0) -> None:
        self.sent[sender, receiver] += len(data) + FRAME_OVERHEAD_BYTES
        link = self.links.get(frozenset((sender, receiver)))
        if not link or self.drops(sender, data) or self.draw.random() < self.loss:
            return
        queued_s = max(0.0, self._free_at.get((link, sender), 0.0) - self.now)
        sending_s = queued_s + len(data) / self.bytes_per_s
        self._free_at[link, sender] = self.now + sending_s
        delay_s += sending_s + self.delay_s(receiver, data) + self.latency_s

        def deliver() -> None:
            if stalled := {sender, receiver} & self._stalled.keys():
                self._stalled[min(stalled)].append(deliver)
                return
            self.received[receiver] += len(data)
            self.post(receiver, ev.Frame(identity(sender).peer, data), delay_s, link)

        pipes = filter(None, (self._downlinks.get(receiver), self._uplinks.get(sender)))
        if slower := min(pipes, key=lambda pipe: pipe.bytes_per_s, default=None):
            slower.put(link, _Frame(len(data), deliver), is_bulk=data[1] == Chunk.TYPE)
        else:
            deliver()

    def _disconnect(self, pairs: list[frozenset[int]]) -> None:
        for pair in pairs:
            del self.links[pair]
            for number, other in itertools.permutations(sorted(pair)):
                self.post(number, ev.PeerDown(identity(other).peer, "closed"))

    # Inspection

    @property
    def running(self) -> list[Any]:
        return [node for node in self.members if node.is_running and node.number not in self.frozen]

    @property
    def cores(self) -> dict[int, Core]:
        return {node.number: node.core for node in self.members}

    def select(self, numbers: Iterable[int]) -> list[Any]:
        """Return these nodes, or all running nodes if none is named."""
        return [self[number] for number in numbers] or self.running

    def effects(self, kind: Any, *numbers: int, since: float = 0.0) -> list[Any]:
        """Return the recorded effects of one type, of these nodes or of all."""
        return [
            effect
            for time, node, effect in self.history
            if isinstance(effect, kind) and (not numbers or node in numbers) and time >= since
        ]

    def reports(self, kind: fx.ReportKind, *numbers: int) -> list[fx.Report]:
        return [report for report in self.effects(fx.Report, *numbers) if report.kind is kind]

    @property
    def faults(self) -> list[fx.Report]:
        return self.reports(fx.ReportKind.PEER_FAULT)

    @property
    def trace_hash(self) -> str:
        return sha256(repr(self.history).encode()).hexdigest()

    # Ledger modes

    def statuses(self, numbers: Iterable[int] = ()) -> list[LedgerStatus]:
        return [node.status for node in self.select(numbers)]

    def entries(self, author: int, *, at: int) -> int:
        """Return how many of one node's entries are in the ledger of another."""
        return sum(self[at].ledger.author_counts(identity(author).peer).values())

    def pause_all(self, is_paused: bool = True) -> None:
        for node in self.running:
            node.post(ev.Pause(is_paused))

    def run_rounds(self, rounds: int, number: int = 0) -> None:
        """Run until a `Member` has published in this many more rounds."""
        target = self[number].rounds + rounds
        self.run_until(lambda: self[number].rounds >= target, 60.0 + 5.0 * rounds)

    def settle(self, seconds_max: float = 300.0, numbers: Iterable[int] = ()) -> None:
        """Pause training, and run until these nodes, or all, have the same ledger and sum."""
        nodes = self.select(numbers)
        for node in self.running:
            node.post(ev.Pause(True, ev.PauseReason.WAITING))

        def is_settled() -> bool:
            statuses = [node.status for node in nodes]
            is_quiet = all(status.paused and status.settled for status in statuses)
            return is_quiet and len({(each.ledger, each.state_digest) for each in statuses}) == 1

        self.run_until(is_settled, seconds_max)
        for node in nodes:
            node.check_sum(nodes[0])

    def converge(self, seconds_max: float = 60.0) -> None:
        """Run until there is one history although all nodes train. Then settle them."""

        def is_one_history() -> bool:
            modes = [ledger_mode(node.core) for node in self.running]
            authors = [mode.status().participants for mode in modes]
            states = [state for mode in modes for state in mode.replicator.peer_states.values()]
            return min(authors) == len(modes) and all(state.is_compared for state in states)

        self.run_until(is_one_history, seconds_max)
        self.settle(seconds_max)


@dataclass(slots=True)
class _Frame:
    bytes_left: int
    deliver: Action


class _Pipe:
    """One direction of an access link. Its streams take turns, as in Yamux and TCP."""

    def __init__(self, swarm: Swarm, bytes_per_s: float) -> None:
        self._swarm = swarm
        self.bytes_per_s = bytes_per_s
        self._streams: dict[tuple[int, bool], deque[_Frame]] = {}
        self._is_busy = False

    def put(self, link: int, frame: _Frame, *, is_bulk: bool) -> None:
        self._streams.setdefault((link, is_bulk), deque()).append(frame)
        if not self._is_busy:
            self._serve_next()

    def _serve_next(self) -> None:
        alive = set(self._swarm.links.values())
        self._streams = {key: queue for key, queue in self._streams.items() if key[0] in alive}
        self._is_busy = bool(self._streams)
        if not self._is_busy:
            return
        stream = next(iter(self._streams))
        queue = self._streams.pop(stream)
        quantum = max(1, int(QUANTUM_S * self.bytes_per_s))
        sent = 0
        while queue and sent < quantum:
            piece = min(queue[0].bytes_left, quantum - sent)
            sent += piece
            queue[0].bytes_left -= piece
            if not queue[0].bytes_left:
                self._swarm.world.after(sent / self.bytes_per_s, queue.popleft().deliver)
        if queue:
            self._streams[stream] = queue
        self._swarm.world.after(sent / self.bytes_per_s, self._serve_next)
