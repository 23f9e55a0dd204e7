"""Agree on the initial weights of an open swarm that keeps a ledger.

One seed gives different weights on different CPUs, and an open swarm has no creator whose weights
count. So a starting node asks its peers, and these rules decide who yields:

- A node whose ledger has entries of other authors never yields.
- A node that has trained alone yields only to a peer in `join` that has at least as many entries.
- A node without entries yields to a peer in `join`, or without `join` to a peer found by mDNS.
- A node offers its weights only when they are final, and they don't change while it runs. Of two
  starting nodes that wait for each other, the one with fewer entries yields, or else the one with
  the lower peer id.

A node knows from its own ledger whom it may ask. The peer compares the entries, so a dishonest peer
in `join` can make a node that has trained alone discard its entries.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import sqlite3
import struct
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack, suppress
from enum import Enum
from typing import NamedTuple

from p2pnode.config.config import Config
from p2pnode.network.access.policy import OpenAccess
from p2pnode.network.admission import OpenAdmission
from p2pnode.network.dial_trace import ADDRESSES_MAX
from p2pnode.network.transport import Transport
from p2pnode.node.background_import import import_in_thread
from p2pnode.node.disk_writer import DiskWriter
from p2pnode.protocols.api.settings import swarm_digest
from p2pnode.protocols.wire.identity import Identity, PeerId, peer_text
from p2pnode.protocols.wire.messages import SCHEMA_BYTES
from p2pnode.storage.directory import INITIAL_WEIGHTS_FILE, SWARM_WEIGHTS_FILE
from p2pnode.storage.safetensors import read_header

log = logging.getLogger(__name__)

BROWSE_S = 2.0  # For mDNS answers, after this node's own announcement has arrived.
RETRY_S = 0.5  # Interval between requests to a peer that is still starting.
WAIT_S_MAX = 120.0  # For peers that are still starting.
LAN_BYTES_PER_S_MIN = 1e6  # A slower peer from mDNS must not delay the start. Not tuned.
ANSWER_S_MAX = 5.0  # For this node's event loop to answer a peer.
PEERS_MAX = 8  # Peers that are asked at one start.

UNKNOWN_SCHEMA = bytes(SCHEMA_BYTES)  # Until a training loop has stored its weights.
CLAIM = struct.Struct(f">16s{SCHEMA_BYTES}sQ32s")


class Claim(NamedTuple):
    """What a starting node sends as its credentials. It is untrusted."""

    swarm: bytes
    schema: bytes
    entries: int
    peer: bytes


class Answer(Enum):
    """The reply to a claim."""

    OFFER = b""  # The weights follow, unless they are equal.
    WAIT = b"wait"
    KEEP = b"keep"


class _Question(OpenAdmission):
    """Sends a claim, and records the answer."""

    def __init__(self, claim: Claim) -> None:
        self._claim = claim
        self.answer: Answer | None = None

    def credentials(self, peer: PeerId) -> bytes:
        return CLAIM.pack(*self._claim)

    def verify_reply(self, peer: PeerId, reply: bytes) -> str:
        with suppress(ValueError):
            self.answer = Answer(reply)
        return ""


class OpenWeights:
    """Asks peers for their initial weights at startup, and answers their requests.

    Attributes:
        transport: Resolves to the node's transport, whose addresses mDNS announces.
        is_final: Set this once the trainer has stored the weights that it trains from.
    """

    def __init__(self, config: Config, disk: DiskWriter, access: OpenAccess) -> None:
        self._config = config
        self._disk = disk
        self._access = access
        self._directory = disk.store.directory
        self._peer = Identity(disk.store.seed).peer
        self._loop = asyncio.get_running_loop()
        self._pending: dict[str, list[str]] = {}  # The addresses of each peer that is to be asked.
        self._seen = {peer_text(self._peer)}
        self.transport: asyncio.Future[Transport] = self._loop.create_future()
        self.is_final = False
        self._add_peers(access.join)

    async def sync(self) -> bool:
        """Fetch a peer's initial weights if this node yields. Return True if they differ."""
        entries = await self._disk.run(self._disk.store.ledger.count_entries)
        try:
            if entries.keys() - {self._peer}:
                return False
            schema = await asyncio.to_thread(self._read_schema)
            claim = Claim(
                swarm_digest(self._config.swarm), schema, sum(entries.values()), self._peer
            )
            if self._access.join:
                return await self._ask_peers(claim)
            has_adopted = (self._directory / SWARM_WEIGHTS_FILE).exists()
            if self._config.mdns and not entries and not has_adopted:
                return await self._ask_local_network(claim)
            return False
        finally:
            self._pending.clear()

    def answer(self, credentials: bytes) -> bytes | None:
        """Return the reply to a peer's claim, or None to refuse. Call this from another thread."""
        if len(credentials) != CLAIM.size:
            return None
        claim = Claim(*CLAIM.unpack(credentials))
        if claim.swarm != swarm_digest(self._config.swarm):
            return None
        answer = asyncio.run_coroutine_threadsafe(self._answer(claim), self._loop)
        try:
            return answer.result(ANSWER_S_MAX).value
        except (TimeoutError, sqlite3.Error):  # The node reports a failing disk elsewhere.
            answer.cancel()
            return Answer.WAIT.value

    async def _answer(self, claim: Claim) -> Answer:
        by_author = await self._disk.run(self._disk.store.ledger.count_entries)
        entries = sum(by_author.values())
        if not self.is_final:
            is_mutual = peer_text(PeerId(claim.peer)) in self._pending
            is_outranked = (entries, self._peer) < (claim.entries, claim.peer)
            return Answer.KEEP if is_mutual and is_outranked else Answer.WAIT
        fits = claim.schema in (UNKNOWN_SCHEMA, await asyncio.to_thread(self._read_schema))
        return Answer.OFFER if fits and entries >= claim.entries else Answer.KEEP

    def _read_schema(self) -> bytes:
        with suppress(OSError, ValueError, KeyError):
            header = read_header(self._directory / INITIAL_WEIGHTS_FILE)
            return bytes.fromhex(header.metadata["schema"])
        return UNKNOWN_SCHEMA

    def _add_peers(self, addresses: Sequence[str]) -> None:
        for address in addresses:
            peer = address.rpartition("/p2p/")[2]
            if peer not in self._seen and len(self._seen) <= PEERS_MAX:
                self._seen.add(peer)
                self._pending[peer] = []
            if peer in self._pending and len(self._pending[peer]) < ADDRESSES_MAX:
                self._pending[peer].append(address)

    async def _ask_local_network(self, claim: Claim) -> bool:
        await import_in_thread("p2pnode.network.discovery.mdns")
        from p2pnode.network.discovery.mdns import Mdns, MdnsError

        transport = await self.transport
        mdns = Mdns(self._peer, self._access.rendezvous, lambda: transport.local_addresses)
        path = self._directory / INITIAL_WEIGHTS_FILE
        size = path.stat().st_size if path.exists() else 0
        async with AsyncExitStack() as stack:
            try:
                await stack.enter_async_context(mdns.announced(self._add_peers))
            except MdnsError:  # Discovery reports it once the node runs.
                return False
            await asyncio.sleep(BROWSE_S)
            try:
                async with asyncio.timeout(WAIT_S_MAX + size / LAN_BYTES_PER_S_MIN):
                    return await self._ask_peers(claim)
            except TimeoutError:
                log.warning("a peer was too slow to send its initial weights; not waiting for it")
                return (self._directory / SWARM_WEIGHTS_FILE).exists()

    async def _ask_peers(self, claim: Claim) -> bool:
        await import_in_thread("p2pnode.network.libp2p.transport")
        from p2pnode.network.libp2p.diagnostic_dial import DialIdentity
        from p2pnode.network.libp2p.initial_weights import FetchResult, fetch_initial_weights

        # A temporary key, because the peer may already be connected to this node's transport.
        seed = secrets.token_bytes(32)
        deadline = time.monotonic() + WAIT_S_MAX
        while self._pending:
            if time.monotonic() > deadline:
                log.warning("no peer has sent its initial weights in time; using this node's own")
                break
            peer, addresses = next(iter(self._pending.items()))
            question = _Question(claim)
            identity = DialIdentity(seed, b"", admission=question, bounds=self._config.bounds)
            result = await fetch_initial_weights(identity, tuple(addresses), self._directory)
            if result is FetchResult.DOWNLOADED:
                log.log(
                    logging.WARNING if claim.entries else logging.INFO,
                    "adopting the initial weights of %s, and discarding %d local entries",
                    peer,
                    claim.entries,
                )
                return True
            if question.answer is Answer.OFFER and (self._directory / SWARM_WEIGHTS_FILE).exists():
                break  # The weights are equal.
            del self._pending[peer]
            if question.answer is Answer.WAIT:
                self._pending[peer] = addresses  # Move it to the back of the queue.
                await asyncio.sleep(RETRY_S)
        return False
