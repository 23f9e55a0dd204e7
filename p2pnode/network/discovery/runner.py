"""Finds the first peers: asks all sources at once, for ever; no failure is fatal.

Owns when each source is asked, and its part of the status. Never dials and never chooses peers:
addresses go to the core as `Join`, and the core remembers when it tried which. A source may fail,
hang, end, or answer with junk or with too much. It is called again, later each time, with jitter,
so that nodes that start together don't ask together. A success resets the delay; other sources
aren't affected.

A `PollSource` is asked while peers are missing; if it also announces us, it is asked now and then
besides. A `PushSource` reports addresses by itself; these are kept, and offered to the core again
when peers are missing.

Idea: "discovery by fallback, not by doctrine".
"""

from __future__ import annotations

import asyncio
import logging
import random
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from itertools import islice
from typing import Any

from p2pnode.network.discovery.interface import OnAddresses, PollSource, PushSource
from p2pnode.network.status import DiscoveryStatus
from p2pnode.protocols.api.token_buckets import TokenBucket
from p2pnode.protocols.wire.identity import peer_from_text

# The core redials a seed after seconds anyway; a source is asked for new addresses.
RETRY_S_MIN = 5.0
RETRY_S_MAX = 300.0  # for a source that fails, or repeats its answer
ANSWER_S_MAX = 45.0  # for an answer: a walk through a DHT takes 30 s at most
# Since the last call of `found`, after which a push source has hung: eight of `mdns.CHECK_S`.
SILENCE_S_MAX = 120.0
CLOSE_S_MAX = 1.0  # for a source to end once cancelled; a clean stop takes 5 s at most
CHECK_S = 1.0  # between two checks for missing peers
JITTER = 0.3  # of a pause, to both sides
ADDRESSES_MAX = 64  # taken from one answer
ITEMS_MAX = 256  # of an answer that are read, in search of usable ones
ADDRESS_CHARACTERS_MAX = 256  # as peers accept
PUSHED_MAX = 64  # addresses kept of one push source; the oldest make room
# New addresses of one push source passed on at once, after a burst of `PUSHED_MAX`; more wait.
PUSHED_PER_S_MAX = 1.0

log = logging.getLogger(__name__)


@dataclass(slots=True)
class SourceState:
    """State of a source. Times in seconds of the monotonic clock."""

    name: str
    source: PollSource | PushSource
    found: int = 0
    last_success: float | None = None
    error: str | None = None  # until the next success
    last_error: str | None = None
    last_failure: float | None = None
    next_try: float | None = None
    unanswered: asyncio.Task[Any] | None = None  # a question that could not be cancelled
    pushed: dict[str, None] = field(default_factory=dict)  # addresses, the oldest first

    def fail(self, why: str) -> None:
        """Record a failure, which the node reports as an alert."""
        self.error = self.last_error = why
        self.found = len(self.pushed)
        self.last_failure = time.monotonic()


class SourceError(Exception):
    """A source failed; the text says how."""


class Discovery:
    """Calls every source until it is cancelled.

    `sources`: by the names in the status. `needs_peers`: tells whether the core wants more peers.
    """

    def __init__(
        self,
        sources: Mapping[str, PollSource | PushSource],
        found: Callable[[tuple[str, ...]], None],
        needs_peers: Callable[[], bool],
        rng: random.Random,
    ) -> None:
        self._found = found
        self._ask_need = needs_peers
        self._rng = rng
        self._needs_peers = True
        self._need_arose = asyncio.Event()
        self._states = [SourceState(name, source) for name, source in sources.items()]

    def status(self, now: float) -> tuple[DiscoveryStatus, ...]:
        """Return the state of each source at the monotonic time `now`."""

        def seconds_since(moment: float | None) -> float | None:
            return None if moment is None else round(now - moment, 3)

        def seconds_until(moment: float | None) -> float | None:
            return None if moment is None else round(max(0.0, moment - now), 3)

        return tuple(
            DiscoveryStatus(
                source=state.name,
                listens=isinstance(state.source, PushSource),
                found=state.found,
                error=state.error,
                last_error=state.last_error,
                last_error_s=seconds_since(state.last_failure),
                last_success_s=seconds_since(state.last_success),
                next_try_s=seconds_until(state.next_try),
            )
            for state in self._states
        )

    async def run(self) -> None:
        """Call all sources until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._watch_need())
            for state in self._states:
                if isinstance(state.source, PollSource):
                    group.create_task(self._poll(state.source, state))
                else:
                    group.create_task(self._listen(state.source, state))
                    group.create_task(self._repeat_pushed(state))

    # --- time -------------------------------------------------------------------------------------

    async def _watch_need(self) -> None:
        """Notice when peers go missing."""
        while True:
            before = self._needs_peers
            try:
                self._needs_peers = self._ask_need()
            except Exception:
                # A bug of ours, which shows elsewhere; then we look for peers in any case.
                log.debug("the core can't say whether peers are missing", exc_info=True)
                self._needs_peers = True
            if self._needs_peers and not before:
                self._need_arose.set()  # wakes those that wait now
                self._need_arose.clear()
            await asyncio.sleep(CHECK_S)

    def _pause_s(self, count: int) -> float:
        """Return the seconds until the next try, after `count` useless tries in a row."""
        return min(RETRY_S_MIN * 2.0 ** min(count, 16), RETRY_S_MAX) * self._rng.uniform(
            1 - JITTER, 1 + JITTER
        )

    async def _retry_later(self, state: SourceState, failures: int) -> None:
        pause_s = self._pause_s(failures)
        state.next_try = time.monotonic() + pause_s
        await asyncio.sleep(pause_s)

    async def _until_needed(self, seconds: float | None) -> bool:
        """Wait `seconds`, or until peers go missing; return whether they did."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                return await self._need_arose.wait()
        return False

    # --- poll sources -----------------------------------------------------------------------------

    async def _poll(self, source: PollSource, state: SourceState) -> None:
        failures = repeats = 0
        last: tuple[str, ...] | None = None
        while True:
            if not (self._needs_peers or source.announces):
                state.next_try = None
                await self._until_needed(None)
                repeats = 0
            try:
                answer = await self._ask(source, state)
            except SourceError as error:
                state.fail(str(error))
                await self._retry_later(state, failures)
                failures += 1
                continue
            failures = 0
            repeats = repeats + 1 if answer == last else 0
            last = answer
            state.error = None
            state.found = len(answer)
            state.last_success = time.monotonic()
            if answer:
                self._found(answer)
            pause_s = self._pause_s(repeats if self._needs_peers else 16)
            state.next_try = time.monotonic() + pause_s
            if await self._until_needed(pause_s):
                repeats = 0

    async def _ask(self, source: PollSource, state: SourceState) -> tuple[str, ...]:
        """Return one answer's addresses. Raises SourceError for any failure of the source."""
        if state.unanswered and not state.unanswered.done():
            raise SourceError("still busy with a question that it did not answer in time")
        async with _running(source.find) as task:
            state.unanswered = task
            await asyncio.wait((task,), timeout=ANSWER_S_MAX)
            if not task.done():
                raise SourceError(f"no answer within {ANSWER_S_MAX:g} s")
            if why := _failure(task):
                raise SourceError(why)
        addresses = usable(task.result())
        if not addresses and task.result() not in ((), []):
            raise SourceError("answered with no address that can be used")
        return addresses

    # --- push sources -----------------------------------------------------------------------------

    async def _listen(self, source: PushSource, state: SourceState) -> None:
        failures = 0
        while True:
            state.next_try = None
            began = time.monotonic()
            async with _running(lambda: source.listen(self._take_pushed(state))) as task:
                state.fail(await _why_it_ends(task, state))
            if (state.last_success or 0.0) >= began:
                failures = 0
            await self._retry_later(state, failures)
            failures += 1

    def _take_pushed(self, state: SourceState) -> OnAddresses:
        """Make the function that a push source calls with its addresses."""
        budget = TokenBucket(PUSHED_PER_S_MAX, PUSHED_MAX)

        def found(addresses: Sequence[str]) -> None:
            now = time.monotonic()
            new: list[str] = []
            for address in usable(addresses):
                if address not in state.pushed and budget.take(now):
                    new.append(address)
                state.pushed.pop(address, None)
                state.pushed[address] = None
            while len(state.pushed) > PUSHED_MAX:
                del state.pushed[next(iter(state.pushed))]
            state.error = None
            state.found = len(state.pushed)
            state.last_success = now
            if new:
                self._found(tuple(new))

        return found

    async def _repeat_pushed(self, state: SourceState) -> None:
        """Offer a push source's addresses to the core again while peers are missing."""
        repeats = 0
        while True:
            if self._needs_peers:
                await asyncio.sleep(self._pause_s(repeats))
                repeats += 1
            if not self._needs_peers:
                await self._until_needed(None)
                repeats = 0
            if state.pushed:
                self._found(tuple(state.pushed))


@asynccontextmanager
async def _running(work: Callable[[], Awaitable[object]]) -> AsyncIterator[asyncio.Task[Any]]:
    """Run a source's method as a task; after the block cancel it, and wait for its end,
    `CLOSE_S_MAX` at most.
    """

    async def call() -> object:  # the call itself may raise
        return await work()

    task = asyncio.create_task(call())
    try:
        yield task
    finally:
        if task.cancel():
            await asyncio.wait((task,), timeout=CLOSE_S_MAX)


async def _why_it_ends(task: asyncio.Task[Any], state: SourceState) -> str:
    """Wait until a listening task has ended, or hasn't called `found` for `SILENCE_S_MAX`; return
    the reason.
    """
    began = time.monotonic()
    while not task.done():
        if (left := max(began, state.last_success or 0.0) + SILENCE_S_MAX - time.monotonic()) <= 0:
            return f"no sign of life for {SILENCE_S_MAX:g} s"
        await asyncio.wait((task,), timeout=left)
    return _failure(task) or "stopped listening"


def _failure(task: asyncio.Task[Any]) -> str:
    """Return why a finished task has failed, '' if it hasn't."""
    if task.cancelled():
        return "gave itself up"
    if (error := task.exception()) is None:
        return ""
    text = " ".join(str(error)[:200].split())
    return f"{type(error).__name__}: {text}" if text else type(error).__name__


def usable(answer: object) -> tuple[str, ...]:
    """Return the usable addresses of an answer: short, printable, naming a peer; each once, a few
    in all.

    Never raises.
    """
    if isinstance(answer, str | bytes) or not isinstance(answer, Iterable):
        return ()
    good: dict[str, None] = {}
    try:
        for item in islice(answer, ITEMS_MAX):
            if isinstance(item, str) and _is_address(item):
                good[item] = None
    except Exception:  # reading an answer runs the source's own code, which may raise anything
        log.debug("an answer can't be read", exc_info=True)
    return tuple(islice(good, ADDRESSES_MAX))


def _is_address(text: str) -> bool:
    if (
        len(text) > ADDRESS_CHARACTERS_MAX
        or not (text.isascii() and text.isprintable())
        or " " in text
    ):
        return False
    where, _, peer = text.rpartition("/p2p/")
    try:
        peer_from_text(peer)
    except ValueError:
        return False
    return where.startswith("/")
