"""Check the invariants of the ledger modes, during a simulation and after healing.

The checks keep their own record of the entries that each honest node holds and publishes.

* S3: A node never publishes two versions of a step.
* S4: Tables stay within their limits.
* S6: Equal ledgers have equal sums on all nodes, and that is the sum of the recorded entries.
* L2: After healing and a pause, all honest nodes have the same ledger, with every entry that any
  of them had.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from p2pnode.protocols.api.effects import AppendLedger, Effect, Send
from p2pnode.protocols.core.status import CoreStatus
from p2pnode.protocols.ledger.joined_logs import join_counts
from p2pnode.protocols.ledger.messages import SignedBatches
from p2pnode.protocols.ledger.status import LedgerStatus
from p2pnode.protocols.wire.codec import decode
from p2pnode.protocols.wire.entries import EntryCode, EntryRange, SavedLedger, SignedBatch
from p2pnode.protocols.wire.identity import LogId, PeerId, author_of, is_past, peer_text
from p2pnode.protocols.wire.limits import Limits
from p2pnode.simulations.swarm.checks import Checks
from p2pnode.simulations.training.ledger_model import LedgerModel
from p2pnode.simulations.violations import ViolationKind

FRAMING_BYTES = 30  # Per frame on a real link: 18 for Noise (length and tag), 12 for Yamux.


@dataclass(frozen=True, slots=True)
class LedgerResult:
    """The ledgers of the honest nodes that are up at the end of a run.

    Attributes:
        entries: Entries of honest authors that any node has, including compacted entries.
        lost: How many of them are missing from some node's sum.
        ledgers: Number of distinct ledger digests.
        states: Number of distinct sums.
        settled_s: Time from the pause until all ledgers were equal, or None if that never happened.
        equivocators: Number of authors that were caught equivocating.
        bytes_per_gradient: Bytes of all frames, per entry and link.
        bytes_per_gradient_wire: The same, with `FRAMING_BYTES` added to each frame.
    """

    entries: int
    lost: int
    ledgers: int
    states: int
    settled_s: float | None
    equivocators: int
    bytes_per_gradient: float | None = None
    bytes_per_gradient_wire: float | None = None


class LedgerChecks:
    """The checks of one run in a ledger mode. Authors in `byzantine` may publish anything."""

    def __init__(
        self, checks: Checks, limits: Limits, code: EntryCode, byzantine: frozenset[PeerId]
    ) -> None:
        self._checks = checks
        self._limits = limits
        self._code = code
        self._byzantine = byzantine
        self._width = code.entry_bytes
        # The entries of each log, from step 0 on.
        self._codes = defaultdict[LogId, bytearray](bytearray)
        self._forked: dict[LogId, int] = {}  # The first step with two versions.
        self._seen: set[tuple[LogId, int, bytes]] = set()
        # Number of entries of each log that a node has.
        self._held = defaultdict[int, dict[LogId, int]](dict)
        self._states: dict[str, tuple[str, int]] = {}

    # --- events -----------------------------------------------------------------------------------

    def after(self, node: int, peer: PeerId, effects: Sequence[Effect]) -> None:
        """Check the effects that an event had on an honest node, whose id is `peer`."""
        for effect in effects:
            match effect:
                case AppendLedger(batches, _):
                    for batch in batches:
                        self._record_held(node, batch)
                case Send(data=data) if data[1] == SignedBatches.TYPE and bytes(peer) in data:
                    message = decode(data, self._limits)
                    assert isinstance(message, SignedBatches)
                    for batch in message.batches:
                        if author_of(batch.log) == peer:
                            self._check_batch(node, batch)

    def restarted(self, node: int, saved: SavedLedger) -> None:
        """Record that a node restarts with only the entries on its disk."""
        self._held[node] = {prefix.log: prefix.count for prefix in saved.vector}
        for batch in sorted(saved.batches, key=lambda batch: batch.first):
            if batch.first <= self._held[node].get(batch.log, 0):
                self._record_held(node, batch)

    def _record_held(self, node: int, batch: SignedBatch) -> None:
        self._check_batch(node, batch)
        held = self._held[node]
        held[batch.log] = max(held.get(batch.log, 0), batch.first + batch.count)

    def check_status(self, node: int, status: CoreStatus) -> None:
        """Check S4 for the core's tables, and S6 for the sum that it has hashed."""
        ledger = status.of(LedgerStatus)
        limits = self._limits
        if ledger is None:
            return
        self._checks.check_table(node, "authors", ledger.authors, limits.ledger_logs_max)
        self._checks.check_table(
            node, "bytes of the ledger", ledger.memory_bytes, limits.ledger_bytes_max
        )
        if ledger.diverged:
            self._checks.violated(
                node, ViolationKind.SUMS_DIVERGED, "reports the same ledger with a different state"
            )
        if ledger.state_at:
            known, other = self._states.setdefault(ledger.state_at, (ledger.state_digest, node))
            if known != ledger.state_digest:
                self._checks.violated(
                    node,
                    ViolationKind.SUMS_DIVERGED,
                    f"has a different sum from node {other} for the same ledger",
                )

    def _check_batch(self, node: int, batch: SignedBatch) -> None:
        """Compare a batch with the record, and add its new entries."""
        key = (batch.log, batch.first, batch.payload)
        if key in self._seen:
            return
        self._seen.add(key)
        record = self._codes[batch.log]
        width = self._width
        codes = self._code.unpack(batch.payload, batch.count)
        known = record[batch.first * width : batch.first * width + len(codes)]
        if known != codes[: len(known)]:
            pairs = enumerate(zip(known, codes, strict=False))
            first_difference = next(offset for offset, (old, new) in pairs if old != new)
            step = batch.first + first_difference // width
            self._forked[batch.log] = min(step, self._forked.get(batch.log, step))
            if author_of(batch.log) not in self._byzantine:
                self._checks.violated(
                    node,
                    ViolationKind.EQUIVOCATION,
                    f"two different entries for step {step} of {peer_text(author_of(batch.log))}",
                )
        elif len(record) < batch.first * width:
            self._checks.violated(
                node,
                ViolationKind.LOG_GAP,
                f"a gap before step {batch.first} of {peer_text(author_of(batch.log))}",
            )
        else:
            record += codes[len(known) :]

    # --- the end ----------------------------------------------------------------------------------

    def end(
        self,
        models: Mapping[int, LedgerModel],
        statuses: Sequence[LedgerStatus],
        settled_s: float | None,
    ) -> LedgerResult:
        """Check the final sums, and return the result without its byte counts."""
        entries, lost = self.lost(models)
        for (node, model), status in zip(models.items(), statuses, strict=False):
            if not status.unpublished:  # Otherwise its sum has entries that no other node has.
                self.check_sum(node, model)
        return LedgerResult(
            entries=entries,
            lost=lost,
            ledgers=len({ledger.ledger for ledger in statuses}),
            states=len({model.sum.digest for model in models.values()}),
            settled_s=settled_s,
            equivocators=max((len(ledger.forked) for ledger in statuses), default=0),
        )

    def check_converged(self, result: LedgerResult) -> None:
        """Check L2, after learning has paused for `quiet_s`."""
        if result.lost:
            self._checks.violated(
                None,
                ViolationKind.LOST_ENTRIES,
                f"{result.lost} of {result.entries} entries are missing on some node",
            )
        if max(result.ledgers, result.states) > 1:
            self._checks.violated(
                None,
                ViolationKind.LEDGERS_DIFFER,
                f"ends with {result.ledgers} ledgers and {result.states} sums",
            )

    def lost(self, models: Mapping[int, LedgerModel]) -> tuple[int, int]:
        """Return the number of honest entries, and how many of them some node's sum lacks."""
        held = Counter[LogId]()
        for node in models:
            held |= Counter(self._held[node])
        # Every node must have these.
        required = {
            log: count for log, count in held.items() if author_of(log) not in self._byzantine
        }
        missing = Counter[LogId]()
        for model in models.values():
            missing |= Counter(join_counts(required, model.sum.counts)) - Counter(model.sum.counts)
        return sum(required.values()), missing.total()

    def check_sum(self, node: int, model: LedgerModel) -> None:
        """Check S6 by recomputing a node's sum from the recorded entries."""
        counts = model.sum.counts
        width = self._width
        if any(counts.get(log, 0) > step for log, step in self._forked.items()):
            return  # Only a checkpoint determines which version of a compacted fork counts.
        known = {log: counts.get(log, len(codes) // width) for log, codes in self._codes.items()}
        joined = join_counts(known, counts)
        if any(joined.get(log) != count for log, count in counts.items() if is_past(log)):
            # An entry of a joined log reached some nodes too late. Only the checkpoint
            # determines how many entries count.
            return
        whole = {log: count for log, count in known.items() if log in counts or log not in joined}
        spans = [
            EntryRange(log, 0, bytes(self._codes[log][: count * width]))
            for log, count in whole.items()
        ]
        if sum(len(span.codes) for span in spans) != sum(counts.values()) * width:
            self._checks.violated(
                node, ViolationKind.UNKNOWN_ENTRIES, "has entries in its sum that no node has"
            )
        elif model.digest_of(spans) != model.sum.digest:
            self._checks.violated(
                node, ViolationKind.WRONG_SUM, "has a sum that doesn't match its entries"
            )
