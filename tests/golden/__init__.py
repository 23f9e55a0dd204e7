"""Messages whose encoding must never change. Their bytes are in `frames.txt`.

`python -m tools.golden` regenerates that file. Changing an existing line requires a new protocol
version.
"""

import struct
from dataclasses import replace
from pathlib import Path

import numpy as np

from p2pnode.protocols.aggregation.messages import Part, Poll, Stage, sign_poll
from p2pnode.protocols.aggregation.totals import Totals
from p2pnode.protocols.api.phases import EndReason
from p2pnode.protocols.api.refit import FittedLayer, RefitOutcome, RefitReport
from p2pnode.protocols.encoding.classes import class_hashes
from p2pnode.protocols.modest.messages import (
    ATTEMPTS_MAX,
    BRANCHES_MAX,
    TRAINERS_MAX,
    Branch,
    Contribution,
    JoinRound,
    OfferRequest,
    Round,
    RoundHeartbeat,
    sign_heartbeat,
    sign_round,
)
from p2pnode.protocols.modest.sampling import NUM_POSITIONS
from p2pnode.protocols.records.label_mode import LabelRecord
from p2pnode.protocols.records.presence import Presence, Suspicion
from p2pnode.protocols.records.running_statistics import MeasuredPart
from p2pnode.protocols.records.setup_mode import SetupRecord, Statement
from p2pnode.protocols.records.statistics import NamedSum, Statistics
from p2pnode.protocols.records.statistics_mode import StatisticsPart
from p2pnode.protocols.records.store import VERSION_MAX, record_key
from p2pnode.protocols.refit.messages import (
    FitLeft,
    FitPiece,
    FitPoll,
    LogCount,
    Payload,
    ResultNotice,
    ResultWanted,
)
from p2pnode.protocols.refit.result import ResultBody
from p2pnode.protocols.refit.sums import Sums, pack_coarse
from p2pnode.protocols.replication.messages import (
    BatchesKind,
    BatchRequest,
    Forward,
    LedgerCheckpointOffer,
    LedgerCheckpointRequest,
    LedgerSummary,
    Prune,
    SignedBatches,
    VectorKind,
    VectorTotals,
    VersionVector,
    WantedRange,
)
from p2pnode.protocols.rounds.planned.gradients import GradientPart
from p2pnode.protocols.rounds.planned.mean import pack_values
from p2pnode.protocols.rounds.planned.progress import (
    Call,
    ProgressRecord,
    Question,
    Release,
    Result,
)
from p2pnode.protocols.sparse.code import encode_interval
from p2pnode.protocols.wire.codec import encode
from p2pnode.protocols.wire.entries import AuthorSummary, SignedBatch
from p2pnode.protocols.wire.fields import UINT_MAX, pack
from p2pnode.protocols.wire.identity import Identity, PeerId, log_id
from p2pnode.protocols.wire.limits import ADDRESSES_MAX, LAPTOP, TEXT_BYTES_MAX
from p2pnode.protocols.wire.members import (
    EPOCH_MAX,
    KEPT_MAX,
    SECRET_BYTES_MAX,
    USES_MAX,
    Admission,
    Ban,
    short_hash,
    sign_creator_admission,
    sign_invite,
    sign_ticket,
    swarm_id_of,
)
from p2pnode.protocols.wire.merkle import Digest
from p2pnode.protocols.wire.messages import (
    FINISHED_RUNS_MAX,
    HOPS_MAX,
    INDEX_MAX,
    RECORD_TAG_BYTES,
    RECORD_VECTOR_BYTES_MAX,
    RECORDS_MAX,
    RUN_BYTES,
    RUN_NAME_BYTES_MAX,
    Bye,
    Chunk,
    CloseReason,
    Contact,
    ForwardedOffer,
    ForwardJoin,
    Gone,
    Have,
    Hello,
    IdentityInUse,
    Message,
    ModelTraits,
    Neighbor,
    NeighborReply,
    Offer,
    Ping,
    Pong,
    RecordKind,
    Records,
    RecordVersionVector,
    RunNotice,
    RunStage,
    Shuffle,
    Trait,
    Want,
)
from p2pnode.protocols.wire.signatures import sign_offer, sign_record

FILE = Path(__file__).with_name("frames.txt")
UINTS = (0, 1, 127, 128, 255, 256, 65_535, 65_536, (1 << 32) - 1, 1 << 32, UINT_MAX)
INDICES = (0, 1, 127, 128, 255, 256, 65_535, 65_536, INDEX_MAX)
ADDRESSES = (
    "/ip4/127.0.0.1/tcp/4001",
    "/" + "a" * (LAPTOP.address_bytes_max - 1),
    "/dns4/example.org/tcp/1",
    "/",
)
KEY = Identity(bytes(range(32)))
SCOPE = bytes(32)
RUN = bytes(range(1, RUN_BYTES + 1))
CREATED = bytes(range(32))
SWARM_ID = swarm_id_of(KEY.peer, CREATED)
PEER = PeerId(bytes(range(32)))
DIGEST = Digest(bytes(range(32, 64)))


def frames() -> dict[str, Message]:
    """Return messages of every type, with boundary values for every field."""
    contacts = tuple(Contact(PeerId(bytes([i]) * 32), ADDRESSES[: i % 5]) for i in range(8))
    named: dict[str, Message] = {
        "hello nowhere": Hello(bytes(16), b"\xff" * 16, ()),
        "hello": Hello(bytes(range(16)), bytes(range(16, 32)), ADDRESSES[:1]),
        "hello everywhere": Hello(bytes(16), bytes(16), ADDRESSES),
        "hello in a run": Hello(bytes(16), bytes(16), (), run=RUN),
        "run notice of a choosing daemon": RunNotice(RunStage.CHOOSING, takes_any=True),
        "run notice": RunNotice(RunStage.STARTING, RUN, "fold-3", "ann"),
        "run notice largest": RunNotice(
            run=RUN,
            name="ä" * (RUN_NAME_BYTES_MAX // 2),
            member="a" * RUN_NAME_BYTES_MAX,
            left=(RUN,) * FINISHED_RUNS_MAX,
            ended=(RUN,) * FINISHED_RUNS_MAX,
            starts_over=True,
            abandoned=(RUN,) * FINISHED_RUNS_MAX,
        ),
        "introduction": ForwardJoin(Contact(PEER, ADDRESSES), HOPS_MAX),
        "introduction of nobody's address": ForwardJoin(Contact(PEER, ()), 0),
        "shuffle empty": Shuffle((), reply=False),
        "shuffle full": Shuffle(contacts, reply=True),
        "shuffle largest": Shuffle(
            (Contact(PEER, (ADDRESSES[1],) * ADDRESSES_MAX),) * 8, reply=False
        ),
        "reply yes": NeighborReply(True),
        "reply no": NeighborReply(False),
        "gone": Gone(DIGEST),
        "gone zeros": Gone(Digest(bytes(32))),
        "chunk empty": Chunk(DIGEST, 0, b"", b""),
        "chunk small": Chunk(DIGEST, 1, b"", b"\x00"),
        "chunk with proof": Chunk(DIGEST, 65_536, bytes(range(64)), b"data"),
        "chunk with longest proof": Chunk(DIGEST, INDEX_MAX, b"p" * 32 * 32, b"\xff" * 3),
    }
    for a in (False, True):
        for b in (False, True):
            named[f"neighbor {a:d}{b:d}"] = Neighbor(a, b)
    for reason in CloseReason:
        named[f"goodbye {reason:d}"] = Bye(reason, f"reason {reason:d}")
    for text in ("", "x" * TEXT_BYTES_MAX, "ä€𝄞"):
        named[f"goodbye of {len(text)}"] = Bye(CloseReason.LEAVING, text)
    named["no traits"] = ModelTraits(())
    named["traits"] = ModelTraits((Trait("1", "type", "ReLU"), Trait("", "eps", "1e-05")))
    for value in UINTS:
        named[f"ping {value}"] = Ping(value)
        named[f"pong {value}"] = Pong(value)
        named[f"offer {value}"] = sign_offer(
            KEY, SCOPE, Offer(KEY.peer, value, value, value, DIGEST, value), value % 2 == 0
        )
    for value in INDICES:
        named[f"want {value}"] = Want(DIGEST, value, INDEX_MAX - value)
    named["have"] = Have(DIGEST)
    for value in (0, UINT_MAX):
        relayed = sign_offer(KEY, SCOPE, Offer(KEY.peer, 7, 8, 9, DIGEST, 10), pull=False)
        named[f"brought after {value}"] = ForwardedOffer(relayed, value)
    named["identity in use"] = IdentityInUse()
    named |= _scalars() | _aggregation() | _refit()
    return named | _presence() | _rounds() | _members() | _other_records()


def _other_records() -> dict[str, Message]:
    arrays = (NamedSum.of("float32", (1, 2), (1.0, -2.5)), NamedSum.of("float64", (), (0.1,)))
    data = Statistics(count=40, about="model", arrays=arrays, position=9).encode()
    part = StatisticsPart(KEY.peer, number=7, name="clinic", index=0, num_parts=1, data=data)
    progress = ProgressRecord(
        KEY.peer,
        number=7,
        name="clinic",
        activity=1,
        plan=3000,
        steps=1200,
        end_reason=EndReason.DONE,
        ledger=b"ledger",
        call=(Call(b"call id.", b"a layout", 300, pack_values([2.0]), pack_values([0.5, -1.0])),),
        result=(Result((b"call id.", b"other id"), pack_values([0.25]), False, callers=2),),
        dropped_steps=60,
        start=5,
        published_steps=1190,
        missed_steps=30,
        run_position_units=1 << 38,
        question=(Question(b"question", b"a layout", 300, member=b"peer"),),
        releases=(Release(b"peer", counted_steps=900, steps=910, is_catching_up=True),),
        waives_newcomers=True,
        log=b"a start",
        entries=400,
        neighbors=(b"peer",),
        copy_ms=440,
    )
    measured = MeasuredPart(KEY.peer, 3, 70_000, True, bytes.fromhex("0000c0bf00002040"))
    setup = SetupRecord(
        KEY.peer,
        number=2,
        name="clinic",
        statement=Statement.RATE_REFUSED,
        optimizer="AdamW",
        figures=struct.pack(">dd", 0.001, 0.5),
        classes=class_hashes(["cat", "dog"]),
    )
    labels = LabelRecord(KEY.peer, window=3, summary=b"\x07\x00\x30\x7f" + bytes(31))
    return {
        name: Records(kind, (sign_record(KEY, kind, SCOPE, record),), record_key(record))
        for name, kind, record in (
            ("statistics", RecordKind.STATISTICS, part),
            ("progress", RecordKind.PROGRESS, progress),
            ("running_statistics", RecordKind.RUNNING_STATISTICS, measured),
            ("setup", RecordKind.SETUP, setup),
            ("labels", RecordKind.LABELS, labels),
        )
    }


def _members() -> dict[str, Message]:
    """Return the messages that carry membership records."""
    swarm = SWARM_ID
    ban = RecordKind.BAN
    seed = bytes(range(16))
    invite = sign_invite(KEY, swarm, seed, USES_MAX, 1_900_000_000)
    let_in = Admission(
        PEER, invite, KEY.peer, 1_800_000_000, sign_ticket(seed, swarm, PEER, KEY.peer)
    )
    usual = Ban(PEER, KEY.peer, 3, bytes(range(100, 132)), short_hash(KEY.peer))
    kept = b"k" * KEPT_MAX * RECORD_TAG_BYTES
    most, least = (
        Ban(PEER, KEY.peer, *rest)
        for rest in ((EPOCH_MAX, b"s" * SECRET_BYTES_MAX, kept), (0, b"", b""))
    )
    admissions = (
        sign_creator_admission(KEY, CREATED),
        sign_record(KEY, RecordKind.ADMISSION, swarm, let_in),
    )
    return {
        "admissions": Records(RecordKind.ADMISSION, admissions, b""),
        "admissions full": Records(RecordKind.ADMISSION, admissions[1:] * RECORDS_MAX, b""),
        "ban": Records(ban, (sign_record(KEY, ban, swarm, usual),), b""),
        "ban least": Records(ban, (sign_record(KEY, ban, swarm, least),), b""),
        "ban largest": Records(ban, (sign_record(KEY, ban, swarm, most),), b""),
        "records wanted": Records(RecordKind.ADMISSION, (), bytes(RECORD_VECTOR_BYTES_MAX)),
        "record marks": RecordVersionVector(ban, short_hash(b"one") + short_hash(b"other")),
        "record marks full": RecordVersionVector(
            RecordKind.ADMISSION, b"\xff" * RECORD_VECTOR_BYTES_MAX
        ),
    }


def _rounds() -> dict[str, Message]:
    """Return the messages of MoDeST rounds."""
    first = Round(KEY.peer, 1, 0, 1, DIGEST, 1, 0, (Branch(b"abcd", 1),))
    last = Round(
        PEER,
        UINT_MAX,
        ATTEMPTS_MAX,
        NUM_POSITIONS,
        DIGEST,
        UINT_MAX,
        UINT_MAX,
        (Branch(bytes(4), UINT_MAX),) * BRANCHES_MAX,
    )
    inputs = (Contribution(PEER, DIGEST),) * TRAINERS_MAX
    return {
        "round": sign_round(KEY, SCOPE, first),
        "round at the end": sign_round(KEY, SCOPE, last),
        "joining": JoinRound(bytes(range(16)), PEER),
        "sign of life": sign_heartbeat(KEY, SCOPE, RoundHeartbeat(bytes(range(16)), 1, b"", 0, ())),
        "result": sign_heartbeat(
            KEY, SCOPE, RoundHeartbeat(bytes(16), UINT_MAX, DIGEST, NUM_POSITIONS, inputs)
        ),
        "seek": OfferRequest(DIGEST),
    }


def _presence() -> dict[str, Message]:
    """Return the messages that carry presence records."""
    typical = Presence(
        KEY.peer,
        7,
        540,
        "greenhouse 3",
        12_000,
        "accuracy",
        b"\x3f\x6b\x85\x1f",
        "0.1.0",
        bytes(range(20)),
        test_loss=b"\x3e\x80\x00\x00",
        train_loss=b"\x3e\x00\x00\x00",
        stride=b"\x3d\x00\x00\x00",
        dropped_rounds=2,
        evaluation=Statistics(40, "0f35", (NamedSum.of("loss", (2,), (10, 40)),), 9).encode(),
        suspicions=(Suspicion(b"abcd", 3),),
        has_left=True,
    )
    most = Presence(
        PEER,
        VERSION_MAX,
        86_400,
        "ä" * 16,
        UINT_MAX,
        "m" * 24,
        bytes(4),
        "v" * 16,
        bytes(32),
        test_loss=bytes(4),
        train_loss=bytes(4),
        stride=bytes(4),
        dropped_rounds=UINT_MAX,
    )
    least = Presence(PEER, 1, 0, "", 0, "", b"", "", b"")
    kind = RecordKind.PRESENCE
    ages = (0, 7, 86_400)
    signed = tuple(
        replace(sign_record(KEY, kind, SCOPE, presence), age_s=age_s)
        for presence, age_s in zip((typical, most, least), ages, strict=True)
    )
    return {
        "presence digest": RecordVersionVector(kind, b"abcd\x00\x00\x00\x07efgh\xff\xff\xff\xff"),
        "presence digest of nobody": RecordVersionVector(kind, b""),
        "presence": Records(kind, signed, b"abcdefgh"),
        "presence full": Records(kind, signed[1:2] * RECORDS_MAX, bytes(4 * LAPTOP.members_max)),
    }


def _scalars() -> dict[str, Message]:
    """Every type of message of the ledger mode."""
    tags, heads = (tuple(bytes([i]) * size for i in range(1, 4)) for size in (20, 16))
    half = bytes(range(16))
    last = (1 << 48) - 1
    runs = tuple(
        SignedBatch(
            log_id(PeerId(bytes([i]) * 32), i << 32),
            1000 * i,
            i,
            bytes(range(i)),
            bytes([255 - i]) * 64,
            bytes(range(32 * (i - 1))),
        )
        for i in range(1, 4)
    )
    rows = (
        AuthorSummary(tags[0], 0, 0, bytes(16)),
        AuthorSummary(tags[1], 256, 300, heads[2]),
        AuthorSummary(tags[2], last, last, heads[0]),
    )
    named: dict[str, Message] = {
        "standing": LedgerSummary(half, 7, half[::-1], half[8:] + half[:8], graft=True),
        "standing behind": LedgerSummary(
            half, 7, half, half, graft=False, is_behind=True, interval=encode_interval(2.56)
        ),
        "standing at the end": LedgerSummary(bytes(16), last, bytes(16), bytes(16), graft=False),
        "vector": VersionVector(rows, VectorKind.UPDATE),
        "vector of nothing": VersionVector((), VectorKind.AGREE),
        "vector, first part": VersionVector(rows[:1], VectorKind.OPEN),
        "vector, last part": VersionVector(rows[1:], VectorKind.REPLY, VectorTotals(3, 7, half)),
        "vector at the end": VersionVector(
            (), VectorKind.FINAL, VectorTotals((1 << 32) - 1, (1 << 64) - 1, half)
        ),
        "prune": Prune(tags),
        "forward": Forward(tags[0], (PEER,)),
        "gradient part": GradientPart(7, 960, 250, 0, bytes(range(8))),
        "empty gradient": GradientPart(7, 0, 0, 0, b""),
        "checkpoint ask": LedgerCheckpointRequest(7),
        "checkpoint offer": LedgerCheckpointOffer(DIGEST, 1),
        "checkpoint offer largest": LedgerCheckpointOffer(DIGEST, UINT_MAX),
        "run largest": SignedBatches(
            (
                SignedBatch(
                    log_id(PEER, (1 << 56) - 1),
                    last - 1024,
                    1024,
                    bytes(4096),
                    bytes(64),
                    bytes(20 * 32),
                ),
            ),
            BatchesKind.PUSH,
        ),
        "runs": SignedBatches(runs, BatchesKind.PUSH),
        "runs, and more": SignedBatches(runs[:1], BatchesKind.ANSWER),
        "no runs": SignedBatches((), BatchesKind.END),
        "runs, full": SignedBatches(runs[1:], BatchesKind.FULL),
    }
    for value in (0, 1, 255, 256, (1 << 32) - 1, 1 << 32, last):
        named[f"ask {value}"] = BatchRequest(tuple(WantedRange(tag, value, last) for tag in tags))
    return named


def _aggregation() -> dict[str, Message]:
    """Every type of message of in-network aggregation."""
    totals = Totals(40, 38, 30, 2, 7, 38, 37, 2400.0, 2280.0, 228.0, 1e6, 12.5, 60.0, 0.0, 3.0, 0.5)
    poll = Poll(log_id(KEY.peer, 3), 7, Stage.SUM, False, 2000, 1, totals.pack())
    signed = sign_poll(KEY, SCOPE, poll, 1.5)
    return {
        "poll": signed,
        "part": Part(signed.id, 32, (bytes(range(40)), bytes(12)), totals.pack()),
        "part, and more": Part(signed.id, 0, (bytes(range(40)),), b""),
        "part without progress": Part(signed.id, 0, (), Totals(members=1).pack()),
    }


def _refit() -> dict[str, Message]:
    """Every type of message of a refit, with every kind of payload."""
    fit = bytes(range(8))
    model = DIGEST[:16]
    values = np.array([1.0, -0.5, 0.25], np.float32)
    report = RefitReport(RefitOutcome.KEPT, 3, 610, 480)
    layer = FittedLayer("head.weight", "head.bias", values.tobytes())
    result = bytes(64) + pack(ResultBody(KEY.peer, 7, model, report, layer))
    return {
        "fit poll": FitPoll(7, fit, model, 900, (LogCount(bytes(6), 300),), fit, 120_000),
        "fit left": FitLeft(fit),
        "fit question": FitPiece(fit, Payload.QUESTION, 1, 0, pack_coarse(values)),
        "fit sums": FitPiece(fit, Payload.SUMS, 1, 0, Sums(values, values).pack()),
        "fit result": FitPiece(fit, Payload.RESULT, 0, 0, result),
        "result notice": ResultNotice(model, True, 7, fit, False),
        "result wanted": ResultWanted(fit, 1 << 20),
    }


def write() -> None:
    """Regenerate `frames.txt`."""
    FILE.write_text(
        "".join(f"{name}\t{encode(message).hex()}\n" for name, message in frames().items()), "utf-8"
    )
