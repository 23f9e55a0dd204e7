"""Test drivers for one core (`Bench`) and for several cores in virtual time (`Swarm`).

Events go in and effects come out. Frames are real, and a model is random bytes. This is
deliberately not a simulator: latency is constant and nothing is lost. Link models and faults belong
in `simulations/`.
"""

from __future__ import annotations

import heapq
import math
import random
from collections import Counter, defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from functools import cache
from hashlib import sha256
from itertools import count
from typing import Any

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api import events as ev
from p2pnode.protocols.api.model_state import ModelState
from p2pnode.protocols.api.saved_state import (
    EMPTY_SAVED_STATE,
    SavedState,
    decode_saved_state,
    encode_saved_state,
)
from p2pnode.protocols.api.settings import CoreSettings, swarm_digest
from p2pnode.protocols.core.core import Core
from p2pnode.protocols.gossip.mode import GossipMode, GossipStatus
from p2pnode.protocols.gossip.settings import GossipSettings
from p2pnode.protocols.ledger.settings import ScalarsSettings
from p2pnode.protocols.membership.roster import Roster
from p2pnode.protocols.rounds.mode import LedgerMode
from p2pnode.protocols.transfer.blob_server import blob_frames
from p2pnode.protocols.wire.codec import decode, encode
from p2pnode.protocols.wire.identity import Identity, LogId, PeerId, log_id, peer_text
from p2pnode.protocols.wire.limits import LAPTOP, Limits
from p2pnode.protocols.wire.members import (
    EXPIRY_MAX,
    INVITATION_KEY_BYTES,
    USES_MAX,
    Admission,
    Ban,
    short_hash,
    sign_creator_admission,
    sign_invite,
    sign_ticket,
    swarm_id_of,
)
from p2pnode.protocols.wire.merkle import (
    CHUNK_BYTES,
    Buffer,
    Digest,
    Tree,
    chunk_count,
    chunk_size,
    leaf,
    verify_leaf,
)
from p2pnode.protocols.wire.messages import (
    Contact,
    ForwardedOffer,
    Hello,
    Message,
    Neighbor,
    Offer,
    RecordKind,
    RunNotice,
    RunStage,
    SignedOffer,
    SignedRecord,
    Trait,
)
from p2pnode.protocols.wire.signatures import sign_offer, sign_record
from tests.support.core_tables import check_tables

SWARM = "harness"
SCHEMA = b"schema of tests!"
SWARM_SCOPE = swarm_digest(SWARM)  # Of the records that are valid in all runs.
SCOPE = SWARM_SCOPE + SCHEMA
SIZE = 1000  # bytes of a model: one chunk
LATENCY_S = 0.01
TRAIN_S = 0.5
# Events between two checks of a core's tables. A check costs as much as an event, and an overfull
# table stays overfull.
LOOK_EVERY = 7


@cache
def identity(number: int) -> Identity:
    return Identity(number.to_bytes(32, "big"))


def log_of(number: int, start: int = 0) -> LogId:
    """Return the log that node `number` opens at the given start."""
    return log_id(identity(number).peer, start)


@cache
def address(number: int) -> str:
    return f"/sim/{number}/p2p/{peer_text(identity(number).peer)}"


def contact(number: int) -> Contact:
    return Contact(identity(number).peer, (address(number),))


@cache
def blob(name: object, size: int = SIZE) -> bytes:
    """Return the bytes of a fake model."""
    return random.Random(str(name)).randbytes(size)


@cache
def digest_of(name: object, size: int = SIZE) -> Digest:
    """The digest of `blob(name)`."""
    return Tree.of(blob(name, size)).digest


def offer_of(
    author: int,
    sequence: int,
    name: object = None,
    *,
    age: int = 10,
    size: int = SIZE,
    pull: bool = False,
    samples: int = 100,
) -> SignedOffer:
    """Return a valid offer by node `author` for the model `blob(name)`.

    By default, each sequence number has a different model.
    """
    key = identity(author)
    digest = digest_of((author, sequence) if name is None else name, size)
    return sign_offer(key, SCOPE, Offer(key.peer, sequence, age, samples, digest, size), pull)


def bench_with(*peers: int, **options: Any) -> Bench:
    """A core that has begun to train, with these active peers."""
    bench = Bench(**options)
    bench.tick()
    bench.befriend(*peers)
    return bench


SWARM_ID = swarm_id_of(identity(0).peer, bytes(INVITATION_KEY_BYTES))


def admission(member: int, at: int = 1, by: int = 0, epoch: int = 0) -> SignedRecord:
    """Return the record that node `by` admitted `member` to a swarm created by node 0."""
    key = identity(by)
    peer = identity(member).peer
    seed = at.to_bytes(4, "big")
    invite = sign_invite(identity(0), SWARM_ID, seed, USES_MAX, EXPIRY_MAX, epoch)
    ticket = sign_ticket(seed, SWARM_ID, peer, key.peer)
    return sign_record(
        key, RecordKind.ADMISSION, SWARM_ID, Admission(peer, invite, key.peer, at, ticket)
    )


def arrival(member: int, at: int = 0) -> ev.Admit:
    """Return the event that `member` proved an invitation at node `at`."""
    peer = identity(member).peer
    seed = b"seed"
    return ev.Admit(
        peer,
        sign_invite(identity(0), SWARM_ID, seed, 5, EXPIRY_MAX),
        sign_ticket(seed, SWARM_ID, peer, identity(at).peer),
        1e9,
    )


def ban(member: int, by: int = 0, secret: bytes = b"") -> SignedRecord:
    """Return the record that node `by` banned `member`, and kept all other nodes below 64."""
    kept = b"".join(short_hash(identity(number).peer) for number in range(64))
    unsigned = Ban(identity(member).peer, identity(by).peer, 1, secret, kept)
    return sign_record(identity(by), RecordKind.BAN, SWARM_ID, unsigned)


def roster_of(*members: int, limits: Limits = LAPTOP) -> Roster:
    """Return a roster that contains node 0 and the given members."""
    records = [
        sign_creator_admission(identity(0), bytes(INVITATION_KEY_BYTES)),
        *(admission(member, at) for at, member in enumerate(members, 1)),
    ]
    return Roster(SWARM_ID, [(RecordKind.ADMISSION, record) for record in records], limits)


def make_core(
    number: int,
    *,
    limits: Limits = LAPTOP,
    gossip: GossipSettings | None = None,
    now: float = 0.0,
    size: int = SIZE,
    contacts: Iterable[int] = (),
    neighbors: Iterable[int] | None = None,
    swarm: str = SWARM,
    schema: bytes = SCHEMA,
    scalars: ScalarsSettings | None = None,
    memory: SavedState = EMPTY_SAVED_STATE,
    sequence: int = 0,
    steps: int = 0,
    models: bool = True,
    modes: tuple[object, ...] | None = None,
    classes: tuple[str, ...] = (),
    traits: tuple[Trait, ...] = (),
    roster: Roster | None = None,
    run: bytes = b"",
    stage: RunStage = RunStage.TRAINING,
    is_choosing: bool = False,
) -> Core:
    """Create a core for node `number`, either fresh or from saved state.

    `modes` holds the settings for a custom combination of modes. `roster` (see `roster_of`) makes
    the swarm invitation-only; in an open swarm, every peer is a member.
    """
    fixed = None if neighbors is None else tuple(map(contact, neighbors))
    if modes is None:
        modes = tuple(filter(None, (gossip or GossipSettings() if models else None, scalars)))
    settings = CoreSettings(
        swarm=swarm,
        schema=schema,
        samples=100,
        limits=limits,
        modes=modes,
        neighbors=fixed,
        classes=classes,
        traits=traits,
        model_bytes_max=size,
        run=run,
        run_notice=RunNotice(stage, run),
        is_choosing=is_choosing,
    )
    model = ModelState(digest_of("initial", size), size, steps=steps, sequence=sequence)
    known = tuple(map(contact, contacts))
    return Core(
        identity=identity(number),
        settings=settings,
        model=model,
        randomness=random.Random(number),
        now=now,
        addresses=(address(number),),
        contacts=known,
        saved=memory,
        roster=roster,
    )


def gossip_mode(core: Core) -> GossipMode:
    mode = core.mode(GossipMode)
    assert mode is not None, "this core exchanges no models"
    return mode


def ledger_mode(core: Core) -> LedgerMode:
    mode = core.mode(LedgerMode)
    assert mode is not None, "this core has no ledger"
    return mode


class Bench:
    """Drives a single core (node 0), while the test plays its peers.

    Every call returns the effects of that one event.
    """

    def __init__(self, **options: Any) -> None:
        self.now = 0.0
        self.limits: Limits = options.get("limits", LAPTOP)
        self._options = options
        self.core = make_core(0, **options)
        self.all: list[fx.Effect] = []
        self.last: list[fx.Effect] = []

    def do(self, event: ev.Event, after: float = 0.0) -> list[fx.Effect]:
        """Handle `event`, `after` seconds later."""
        self.now += after
        self.last = self.core.handle(event, self.now)
        self.all += self.last
        return self.last

    def tick(self, after: float = 0.0) -> list[fx.Effect]:
        """Advance time without any other event."""
        return self.do(ev.Tick(), after)

    def wait(self, seconds: float) -> list[fx.Effect]:
        """Advance time, from one deadline of the core to the next."""
        end = self.now + seconds
        seen = []
        while self.core.deadline <= end:
            seen += self.tick(max(0.0, self.core.deadline - self.now))
        return seen + self.tick(end - self.now)

    def restart(self, after: float = 0.0, **options: Any) -> None:
        """Restart the core from its saved state, `after` seconds later, with a new model."""
        saved = encode_saved_state(self.core.saved_state(self.now))
        memory = decode_saved_state(saved, self.limits)
        self.now += after
        sequence = self.core.status(self.now).sequence + 1
        self.core = make_core(
            0, memory=memory, now=self.now, sequence=sequence, **(self._options | options)
        )

    def up(self, number: int, *, dialed: bool = False) -> list[fx.Effect]:
        return self.do(ev.PeerUp(identity(number).peer, address(number), dialed))

    def down(self, number: int) -> list[fx.Effect]:
        return self.do(ev.PeerDown(identity(number).peer, "test"))

    def raw(self, number: int, data: bytes, after: float = 0.0) -> list[fx.Effect]:
        return self.do(ev.Frame(identity(number).peer, data), after)

    def say(self, number: int, message: Message, after: float = 0.0) -> list[fx.Effect]:
        return self.raw(number, encode(message), after)

    def offer(self, messenger: int, signed: SignedOffer, after: float = 0.0) -> list[fx.Effect]:
        """Node `messenger` offers a model, or relays another author's as in MoDeST."""
        return self.say(
            messenger,
            signed
            if signed.offer.author == identity(messenger).peer
            else ForwardedOffer(signed, 0),
            after,
        )

    def hello(self, number: int, swarm: str = SWARM, schema: bytes = SCHEMA) -> list[fx.Effect]:
        run = self._options.get("run", b"")
        return self.say(number, Hello(swarm_digest(swarm), schema, (address(number),), run=run))

    def open(self, number: int, *, dialed: bool = False) -> None:
        """Open a link and complete the greeting. The peer is not active yet."""
        self.up(number, dialed=dialed)
        self.hello(number)

    def befriend(self, *numbers: int) -> None:
        """Make these nodes active peers."""
        for number in numbers:
            self.open(number)
            self.say(number, Neighbor(urgent=False, newcomer=False))
            assert identity(number).peer in self.active

    def chunk(self, number: int, name: object, index: int = 0, size: int = SIZE) -> list[fx.Effect]:
        """Node `number` sends a good chunk of `blob(name)`."""
        data = blob(name, size)
        tree = Tree.of(data)
        (frame,) = blob_frames(tree.digest, data, tree, index, 1)
        return self.raw(number, frame)

    def deliver(self, author: int, sequence: int = 1) -> None:
        """Node `author` offers a model and sends its only chunk."""
        self.say(author, offer_of(author, sequence))
        self.chunk(author, (author, sequence))

    def train(self, name: object, size: int = SIZE) -> list[fx.Effect]:
        """Complete the training cycle that the core requested."""
        rest_s = gossip_mode(self.core)._rounds.deadline - self.now  # infinite while it is training
        if 0 < rest_s < math.inf:
            self.tick(rest_s)
        self.now += self.limits.round_s_min  # so that another round may begin
        return self.do(ev.ModelTrained(digest_of(name, size), size, 20, 1.0))

    def round(self, name: object, size: int = SIZE) -> list[fx.Effect]:
        """Run a round: train, then merge the received models. The merge is always accepted."""
        seen = list(self.train(name, size))
        for merge in self.of(fx.Merge, seen):
            seen += self.do(
                ev.Merged(
                    digest_of(("merged", name), size),
                    size,
                    True,
                    tuple(i.digest for i in merge.inputs),
                )
            )
        return seen

    @staticmethod
    def of(kind: type[Any], effects: Iterable[fx.Effect]) -> list[Any]:
        """The effects of one kind."""
        return [effect for effect in effects if isinstance(effect, kind)]

    def said(self, number: int, effects: list[fx.Effect] | None = None) -> list[Message]:
        """Return the messages sent to node `number`, by default during the last call."""
        sent = self.of(fx.Send, self.last if effects is None else effects)
        return [
            decode(send.data, self.limits) for send in sent if send.peer == identity(number).peer
        ]

    @property
    def active(self) -> set[PeerId]:
        return {peer.peer for peer in self.core.status(self.now).peers if peer.active}

    @property
    def gossip(self) -> GossipStatus:
        """The state of gossip learning."""
        return gossip_mode(self.core).status()

    @property
    def ledger(self) -> LedgerMode:
        return ledger_mode(self.core)

    def score(self, number: int) -> float:
        """Penalty points of node `number`."""
        return self.core._scores.points(identity(number).peer, self.now)


@dataclass
class Swarm:
    """Several cores in virtual time.

    `frozen` nodes neither send nor receive, but their links stay up.
    """

    cores: dict[int, Core]
    size: int = SIZE
    train: bool = True
    now: float = 0.0
    frozen: set[int] = field(default_factory=set)
    counts: Counter[str] = field(default_factory=Counter)
    trace: list[tuple[float, int, fx.Effect]] | None = None
    # Models, each offered at once.
    learned: defaultdict[int, set[Digest]] = field(default_factory=lambda: defaultdict(set))

    def __post_init__(self) -> None:
        self._heap: list[tuple[float, int, int, ev.Event, int]] = []
        self._order = count(1)
        self._handled = 0
        self._links: dict[frozenset[int], int] = {}
        self._closing: set[int] = set()
        self._number = {identity(i).peer: i for i in self.cores}
        self.blobs: dict[int, dict[Digest, bytes]] = {
            i: {digest_of("initial", self.size): blob("initial", self.size)} for i in self.cores
        }
        self._parts: dict[tuple[int, Digest], dict[int, bytes]] = {}
        self._trees: dict[Digest, Tree] = {
            digest_of("initial", self.size): Tree.of(blob("initial", self.size))
        }
        for number in self.cores:
            self.at(self.now, number, ev.Tick())

    def at(self, time: float, number: int, event: ev.Event, link: int = 0) -> None:
        """Schedule `event` for node `number` at `time`, unless its link has closed by then."""
        heapq.heappush(self._heap, (time, next(self._order), number, event, link))

    def cut(self, first: int, other: int, after: float = 0.0) -> None:
        """Break the link between two nodes, and notify both."""
        link = self._links.get(frozenset((first, other)))
        if link is not None and link not in self._closing:
            self._closing.add(link)
            self.at(self.now + after, first, ev.PeerDown(identity(other).peer, "cut"))
            self.at(self.now + after, other, ev.PeerDown(identity(first).peer, "cut"))

    def run(self, seconds: float) -> None:
        """Advance virtual time."""
        end = self.now + seconds
        while self._heap and self._heap[0][0] <= end:
            self.now, _, number, event, link = heapq.heappop(self._heap)
            if isinstance(event, ev.PeerDown):
                self._links.pop(frozenset((number, self._number[event.peer])), None)
            stale = isinstance(event, ev.Tick) and self.now < self.cores[number].deadline
            if number in self.frozen or stale or (link and link not in self._links.values()):
                continue
            self.heard(number, event, link)
            core = self.cores[number]
            for effect in self._handle(core, event):
                if self.trace is not None:
                    self.trace.append((self.now, number, effect))
                self._carry_out(number, effect)
            assert core.deadline > self.now, "a deadline that has passed is a busy loop"
            self._handled += 1
            if self._handled % LOOK_EVERY == 0:
                check_tables(core)
            if core.deadline < float("inf"):
                self.at(core.deadline, number, ev.Tick())
        self.now = end

    def _handle(self, core: Core, event: ev.Event) -> list[fx.Effect]:
        return core.handle(event, self.now)

    @property
    def trace_hash(self) -> str:
        """A hash over every effect so far; `trace` must be on."""
        assert self.trace is not None, "set `trace` to a list first"
        plain = [
            (t, i, replace(e, data=bytes(e.data)) if isinstance(e, fx.WriteChunk) else e)
            for t, i, e in self.trace
        ]
        return sha256("\n".join(map(repr, plain)).encode()).hexdigest()

    def heard(self, number: int, event: ev.Event, link: int) -> None:
        """Hook called before node `number` handles `event`. Link number 0 means no link."""

    def _carry_out(self, number: int, effect: fx.Effect) -> None:
        self.counts[type(effect).__name__] += 1
        stored = self.blobs[number]
        match effect:
            case fx.Dial(peer, addresses):
                self._dial(number, peer, addresses)
            case fx.Hangup(peer, reason):
                self._hang_up(number, peer, reason)
            case fx.Send(peer, data):
                self._deliver(number, peer, data)
            case fx.SendBlob(peer, digest, first, chunks):
                for frame in blob_frames(
                    digest, stored[digest], self._trees[digest], first, chunks
                ):
                    self._deliver(number, peer, frame)
            case fx.WriteChunk(digest, size, offset, data, leaf):
                assert leaf == self._trees[digest].levels[0][offset // CHUNK_BYTES]
                part = self._parts.setdefault((number, digest), {})
                assert offset not in part, "a chunk is written once"
                part[offset] = bytes(data)
                if sum(map(len, part.values())) == size:
                    stored[digest] = b"".join(part[at] for at in sorted(part))
            case fx.Discard(digest):
                stored.pop(digest, None)
                self._parts.pop((number, digest), None)
            case fx.TrainModel(steps) if self.train:
                digest = self._new_model(number, self.now)
                self.learned[number].add(digest)
                self.at(self.now + TRAIN_S, number, ev.ModelTrained(digest, self.size, steps, 1.0))
            case fx.Merge(_, inputs):
                assert all(
                    Tree.of(stored[model.digest]).digest == model.digest for model in inputs
                ), "merging what isn't there"
                digest = self._new_model(number, ("merged", self.now))
                self.at(
                    self.now + 0.1,
                    number,
                    ev.Merged(digest, self.size, True, tuple(i.digest for i in inputs)),
                )
            case fx.Report(kind, _, text):
                self.counts[f"{kind.name}: {text}"] += 1

    def _new_model(self, number: int, name: object) -> Digest:
        data = random.Random(f"{number} {name}").randbytes(self.size)
        tree = Tree.of(data)
        self.blobs[number][tree.digest] = data
        self._trees[tree.digest] = tree
        return tree.digest

    def _dial(self, number: int, peer: PeerId | None, addresses: tuple[str, ...]) -> None:
        other = int(addresses[0].split("/")[2])
        pair = frozenset((number, other))
        if (
            other not in self.cores
            or other in self.frozen
            or pair in self._links
            or other == number
        ):
            self.at(self.now + LATENCY_S, number, ev.DialFailed(peer, addresses, "nobody there"))
            return
        self._links[pair] = link = next(self._order)
        self.at(
            self.now + LATENCY_S, number, ev.PeerUp(identity(other).peer, addresses[0], True), link
        )
        self.at(
            self.now + LATENCY_S,
            other,
            ev.PeerUp(identity(number).peer, f"/sim/{number}/in", False),
            link,
        )

    def _hang_up(self, number: int, peer: PeerId, reason: str) -> None:
        other = self._number[peer]
        link = self._links.get(frozenset((number, other)))
        if link is not None and link not in self._closing:
            self._closing.add(link)
            self.at(self.now + 2 * LATENCY_S, number, ev.PeerDown(peer, reason))
            self.at(self.now + 2 * LATENCY_S, other, ev.PeerDown(identity(number).peer, reason))

    def _deliver(self, number: int, peer: PeerId, data: bytes) -> None:
        other = self._number[peer]
        link = self._links.get(frozenset((number, other)))
        if link is not None:
            self.at(self.now + LATENCY_S, other, ev.Frame(identity(number).peer, data), link)


def verify_chunk(digest: Digest, size: int, index: int, chunk: Buffer, proof: bytes) -> bool:
    """Whether `chunk` is piece `index` of the blob of `size` bytes named `digest`. Never raises."""
    fits = 0 <= index < chunk_count(size) and len(chunk) == chunk_size(size, index)
    return fits and verify_leaf(digest, size, index, leaf(chunk), proof)
