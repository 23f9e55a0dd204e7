"""Identities, records and cores for tests, and `Bench`, which drives a single core.

Events go in and effects come out. Frames are real, and a model is random bytes. `swarm.py` drives
several cores.
"""

import math
import random
from collections.abc import Iterable
from functools import cache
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

SWARM = "harness"
SCHEMA = b"schema of tests!"
SWARM_SCOPE = swarm_digest(SWARM)  # Of the records that are valid in all runs.
SCOPE = SWARM_SCOPE + SCHEMA
SIZE = 1000  # bytes of a model: one chunk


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
    samples: int = 100,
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
        samples=samples,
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
        sequence = self.status.sequence + 1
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

    def sent(self, kind: Any, number: int, effects: list[fx.Effect] | None = None) -> list[Any]:
        """Like `said`, but only the messages of one type."""
        return [message for message in self.said(number, effects) if isinstance(message, kind)]

    @property
    def status(self) -> Any:
        return self.core.status(self.now)

    @property
    def active(self) -> set[PeerId]:
        return {peer.peer for peer in self.status.peers if peer.active}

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


def verify_chunk(digest: Digest, size: int, index: int, chunk: Buffer, proof: bytes) -> bool:
    """Whether `chunk` is piece `index` of the blob of `size` bytes named `digest`. Never raises."""
    fits = 0 <= index < chunk_count(size) and len(chunk) == chunk_size(size, index)
    return fits and verify_leaf(digest, size, index, leaf(chunk), proof)


def merged(effects: list[fx.Effect]) -> set[Digest]:
    return {model.digest for merge in Bench.of(fx.Merge, effects) for model in merge.inputs}
