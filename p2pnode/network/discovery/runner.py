"""Run all discovery sources concurrently, and pass their addresses to the core.

This module neither dials nor chooses peers; the core does both. A source may fail, hang, stop, or
return invalid or too many addresses without affecting the others. It is retried with exponential
backoff and jitter, so that nodes that start together don't poll together. A success resets the
backoff.

A `PollSource` is polled while the core needs peers, and occasionally otherwise if it announces this
node. The addresses from a `PushSource` are kept, and offered again whenever the core needs peers.
"""

import asyncio
import logging
import random
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from itertools import islice
from typing import Any

from p2pnode.errors import split_hints, with_hints
from p2pnode.network.discovery.interface import OnAddresses, PollSource, PushSource
from p2pnode.protocols.api.token_buckets import TokenBucket
from p2pnode.protocols.wire.identity import peer_from_text
from p2pnode.status.network import DiscoveryStatus

# The core redials known addresses within seconds anyway. Polling only finds new ones.
RETRY_S_MIN = 5.0
RETRY_S_MAX = 300.0  # For a source that keeps failing or repeating its result.
ANSWER_S_MAX = 45.0  # For one poll. A DHT lookup takes at most 30 s.
# A push source that doesn't call `found` for this long has hung. Eight times `mdns.CHECK_S`.
SILENCE_S_MAX = 120.0
CLOSE_S_MAX = 1.0  # For a cancelled source to finish. A clean stop takes at most 5 s.
CHECK_S = 1.0  # Interval at which the core is asked whether it needs peers.
JITTER = 0.3  # Relative to the delay, in both directions.
ADDRESSES_MAX = 64  # Addresses accepted from one result.
ITEMS_MAX = 256  # Items of one result that are examined.
ADDRESS_CHARACTERS_MAX = 256  # The limit that peers apply.
PUSHED_MAX = 64  # Addresses kept per push source. The oldest are dropped first.
# Rate at which a push source's new addresses are passed on, after a burst of `PUSHED_MAX`.
PUSHED_PER_S_MAX = 1.0
BACKOFF_EXPONENT_MAX = 16  # Large enough to reach `RETRY_S_MAX`.

log = logging.getLogger(__name__)


@dataclass(slots=True)
class SourceState:
    """The state of one source. Times are from `time.monotonic`."""

    name: str
    source: PollSource | PushSource
    found: int | None = None
    last_push: float | None = None
    error: str | None = None  # Cleared by the next success.
    last_poll: asyncio.Task[Any] | None = None  # The last poll, which may ignore cancellation.
    pushed: dict[str, None] = field(default_factory=dict)  # An ordered set, oldest first.

    def fail(self, reason: str) -> None:
        """Record a failure, which the node reports as an alert."""
        self.error = reason
        self.found = len(self.pushed)


class SourceError(Exception):
    """A source failed. The message is shown in the status."""


class Discovery:
    """Runs discovery sources until it is cancelled.

    Args:
        sources: The sources, by the name that the status shows.
        found: Called with newly found addresses.
        needs_peers: Returns True if the core wants more peers.
        rng: The source of jitter.
    """

    def __init__(
        self,
        sources: Mapping[str, PollSource | PushSource],
        found: Callable[[tuple[str, ...]], None],
        needs_peers: Callable[[], bool],
        rng: random.Random,
    ) -> None:
        self._found = found
        self._check_need = needs_peers
        self._rng = rng
        self._needs_peers = True
        self._peers_needed = asyncio.Event()
        self._states = [SourceState(name, source) for name, source in sources.items()]

    def status(self) -> tuple[DiscoveryStatus, ...]:
        """Return the state of each source."""
        return tuple(
            DiscoveryStatus(source=state.name, found=state.found, error=state.error)
            for state in self._states
        )

    async def run(self) -> None:
        """Run all sources until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._watch_need())
            for state in self._states:
                if isinstance(state.source, PollSource):
                    group.create_task(self._poll(state.source, state))
                else:
                    group.create_task(self._listen(state.source, state))
                    group.create_task(self._repeat_pushed(state))

    # Scheduling

    async def _watch_need(self) -> None:
        """Wake the sources whenever the core starts to need peers."""
        while True:
            before = self._needs_peers
            try:
                self._needs_peers = self._check_need()
            except Exception:
                # This is a bug that is reported elsewhere. Keep looking for peers regardless.
                log.debug("could not check whether the core needs peers", exc_info=True)
                self._needs_peers = True
            if self._needs_peers and not before:
                self._peers_needed.set()  # Wakes only the current waiters.
                self._peers_needed.clear()
            await asyncio.sleep(CHECK_S)

    def _backoff_s(self, attempts: int) -> float:
        """Return the delay after `attempts` consecutive failed or repeated results."""
        delay_s = min(RETRY_S_MIN * 2.0 ** min(attempts, BACKOFF_EXPONENT_MAX), RETRY_S_MAX)
        return delay_s * self._rng.uniform(1 - JITTER, 1 + JITTER)

    async def _until_needed(self, seconds: float | None) -> bool:
        """Wait at most `seconds` for the core to start needing peers. Return True if it did."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                return await self._peers_needed.wait()
        return False

    # Poll sources

    async def _poll(self, source: PollSource, state: SourceState) -> None:
        failures = repeats = 0
        last: tuple[str, ...] | None = None
        while True:
            if not (self._needs_peers or source.announces):
                await self._until_needed(None)
                repeats = 0
            try:
                result = await self._poll_once(source, state)
            except SourceError as error:
                state.fail(str(error))
                await asyncio.sleep(self._backoff_s(failures))
                failures += 1
                continue
            failures = 0
            repeats = repeats + 1 if result == last else 0
            last = result
            state.error = None
            state.found = len(result)
            if result:
                self._found(result)
            delay_s = self._backoff_s(repeats if self._needs_peers else BACKOFF_EXPONENT_MAX)
            if await self._until_needed(delay_s):
                repeats = 0

    async def _poll_once(self, source: PollSource, state: SourceState) -> tuple[str, ...]:
        """Return the usable addresses of one poll. Raises `SourceError` for any failure."""
        if state.last_poll and not state.last_poll.done():
            raise SourceError("still running a poll that timed out")
        async with _running(source.find) as task:
            state.last_poll = task
            await asyncio.wait((task,), timeout=ANSWER_S_MAX)
            if not task.done():
                raise SourceError(f"no answer within {ANSWER_S_MAX:g} s")
            if reason := _failure(task):
                raise SourceError(reason)
        addresses = usable(task.result())
        if not addresses and task.result() not in ((), []):
            raise SourceError("returned no usable address")
        return addresses

    # Push sources

    async def _listen(self, source: PushSource, state: SourceState) -> None:
        failures = 0
        while True:
            started_at = time.monotonic()
            async with _running(lambda: source.listen(self._push_callback(state))) as task:
                state.fail(await _wait_for_failure(task, state))
            if (state.last_push or 0.0) >= started_at:
                failures = 0
            await asyncio.sleep(self._backoff_s(failures))
            failures += 1

    def _push_callback(self, state: SourceState) -> OnAddresses:
        """Return the function that a push source calls with its addresses."""
        rate_limit = TokenBucket(PUSHED_PER_S_MAX, PUSHED_MAX)

        def found(addresses: Sequence[str]) -> None:
            now = time.monotonic()
            new: list[str] = []
            for address in usable(addresses):
                if address not in state.pushed and rate_limit.take(now):
                    new.append(address)
                state.pushed.pop(address, None)
                state.pushed[address] = None
            while len(state.pushed) > PUSHED_MAX:
                del state.pushed[next(iter(state.pushed))]
            state.error = None
            state.found = len(state.pushed)
            state.last_push = now
            if new:
                self._found(tuple(new))

        return found

    async def _repeat_pushed(self, state: SourceState) -> None:
        """Offer a push source's addresses to the core again while it needs peers."""
        repeats = 0
        while True:
            if self._needs_peers:
                await asyncio.sleep(self._backoff_s(repeats))
                repeats += 1
            if not self._needs_peers:
                await self._until_needed(None)
                repeats = 0
            if state.pushed:
                self._found(tuple(state.pushed))


@asynccontextmanager
async def _running(work: Callable[[], Awaitable[object]]) -> AsyncIterator[asyncio.Task[Any]]:
    """Run `work` as a task. On exit, cancel it and wait at most `CLOSE_S_MAX` for it."""

    async def call() -> object:  # Calling `work` may itself raise.
        return await work()

    task = asyncio.create_task(call())
    try:
        yield task
    finally:
        if task.cancel():
            await asyncio.wait((task,), timeout=CLOSE_S_MAX)


async def _wait_for_failure(task: asyncio.Task[Any], state: SourceState) -> str:
    """Wait until a push source ends or hangs, and return the reason."""
    started_at = time.monotonic()
    while not task.done():
        last_activity = max(started_at, state.last_push or 0.0)
        remaining_s = last_activity + SILENCE_S_MAX - time.monotonic()
        if remaining_s <= 0:
            return f"unresponsive for {SILENCE_S_MAX:g} s"
        await asyncio.wait((task,), timeout=remaining_s)
    return _failure(task) or "stopped listening"


def _failure(task: asyncio.Task[Any]) -> str:
    """Return why a finished task failed, or an empty string if it succeeded."""
    if task.cancelled():
        return "cancelled itself"
    if (error := task.exception()) is None:
        return ""
    line, hints = split_hints(str(error))
    text = " ".join(line[:200].split())
    return with_hints(f"{type(error).__name__}: {text}" if text else type(error).__name__, *hints)


def usable(result: object) -> tuple[str, ...]:
    """Return up to `ADDRESSES_MAX` distinct, valid addresses from a result. Never raises."""
    if isinstance(result, str | bytes) or not isinstance(result, Iterable):
        return ()
    addresses: dict[str, None] = {}
    try:
        for item in islice(result, ITEMS_MAX):
            if isinstance(item, str) and _is_address(item):
                addresses[item] = None
    except Exception:  # Iterating runs the source's code, which may raise anything.
        log.debug("could not read a source's result", exc_info=True)
    return tuple(islice(addresses, ADDRESSES_MAX))


def _is_address(text: str) -> bool:
    if (
        len(text) > ADDRESS_CHARACTERS_MAX
        or not (text.isascii() and text.isprintable())
        or " " in text
    ):
        return False
    location, _, peer = text.rpartition("/p2p/")
    try:
        peer_from_text(peer)
    except ValueError:
        return False
    return location.startswith("/")
