"""Let a training loop wait for its node or for other members, and show whom it waits for.

The loop's thread polls, so signals are handled, and a peer's checkpoint can be scored. In a
distributed job only rank 0 knows what to wait for. It sends the other ranks a message at each poll,
so that none of their collective calls times out.
"""

import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from enum import IntEnum
from typing import Any

import msgspec

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.loop.distributed.ranks import Ranks
from p2pnode.loop.host.model import LoopModel
from p2pnode.loop.link.exchange import Exchange
from p2pnode.loop.link.node_process import NodeProcess
from p2pnode.notices import notify
from p2pnode.protocols.rounds.planned.status import MemberProgress
from p2pnode.protocols.wire.quoting import list_names
from p2pnode.status.holdup import Holdup, HoldupCause, find_holdup, format_duration

POLL_S = 0.01
CHECK_S = 1.0  # Between two looks at the awaited members.
# Without a terminal, the first line comes after this much waiting, and the intervals then double.
LOG_INTERVAL_S_MIN = 10.0
LOG_INTERVAL_S_MAX = 1800.0
REMEDY_S = 3.0  # A shorter wait needs no explanation.


class _Command(IntEnum):
    DONE = 0
    FAILED = 1
    WAIT = 2


class Waiting:
    """The waits of one loop.

    Args:
        loop: The loop's model.
        find_own_members: Returns the peer ids of the members that this thread trains.

    Attributes:
        node: The loop's node, once it exists. None on every rank but 0, like `exchange`.
    """

    def __init__(self, loop: LoopModel, find_own_members: Callable[[], set[str]]) -> None:
        self.node: NodeProcess | None = None
        self.exchange: Exchange | None = None
        self._on_poll: Callable[[], None] = lambda: None
        self._loop = loop
        self._find_own_members = find_own_members
        self._line = _WaitLine()
        self._check_at = 0.0

    def attach(self, node: NodeProcess | None, exchange: Exchange | None = None) -> None:
        """Wait on this node from now on, and serve the inspections of `exchange` meanwhile."""
        self.node = node
        self.exchange = exchange

    def call_on_poll(self, poll: Callable[[], None]) -> None:
        """Have each wait for other members call `poll`, which may raise, as after a signal."""
        self._on_poll = poll

    def with_node[T](self, work: Callable[[NodeProcess], T], result_type: Any) -> T:
        """Like `on_rank_zero`, for work that needs the node."""
        return self.on_rank_zero(lambda: work(self._node), result_type)

    def on_rank_zero[T](self, work: Callable[[], T], result_type: Any) -> T:
        """Run `work`, which may call `until`, and return its result on all ranks.

        Raises:
            ConfigError: On the other ranks, if `work` has failed.
        """
        ranks = self._loop.ranks
        if ranks is not None and not ranks.is_leader:
            return self._follow(ranks, result_type)  # type: ignore[no-any-return]
        try:
            result = work()
        except BaseException:
            if ranks is not None:
                ranks.broadcast_int(_Command.FAILED)
            raise
        if ranks is not None:
            ranks.broadcast_int(_Command.DONE)
            ranks.broadcast_bytes(msgspec.msgpack.encode(result))
        return result

    @property
    def _node(self) -> NodeProcess:
        assert self.node is not None, "only rank 0 waits"
        return self.node

    def _follow(self, ranks: Ranks, result_type: Any) -> Any:
        while (command := ranks.broadcast_int(0)) != _Command.DONE:
            if command == _Command.FAILED:
                raise ConfigError(
                    "rank 0 has failed to join or to wait",
                    "see its error message",
                    code=ErrorCode.RANKS_OUT_OF_STEP,
                )
        return msgspec.msgpack.decode(ranks.broadcast_bytes(b""), type=result_type)

    def until(self, is_done: Callable[[], bool]) -> None:
        """Wait for the node, or until it has stopped. Call this inside `on_rank_zero`."""
        ranks = self._loop.ranks
        while not is_done() and self._node.is_running:
            if ranks is not None:
                ranks.broadcast_int(_Command.WAIT)
            if self.exchange is not None:
                self.exchange.serve()
            self._node.wait(POLL_S)

    def for_members(self, is_done: Callable[[], bool]) -> None:
        """Like `until`, and show the members that this member is waiting for.

        Raises:
            ConfigError: This thread itself would have to make one of them advance.
        """
        started = time.monotonic()

        def check() -> bool:
            self._on_poll()
            if is_done():
                return True
            now = time.monotonic()
            if now >= self._check_at:
                self._check_at = now + CHECK_S
                self._look_at_members(waited_s=now - started)
            return False

        try:
            self.until(check)
        finally:
            self._line.end_wait(time.monotonic() - started)

    def _look_at_members(self, *, waited_s: float) -> None:
        progress = self._node.read_progress()
        if progress is None:
            return
        awaited = [member for member in progress.members if member.wait is not None]
        own = self._find_own_members() if waited_s >= CHECK_S else set()
        if names := [each.name for each in awaited if each.id in own and each.is_stepping]:
            raise ConfigError(
                f"this member would wait forever for {list_names(names)}, which the same thread "
                "trains",
                "give each member its own thread or process",
                "pass steps=math.inf",
                code=ErrorCode.MISPLACED_CALL,
                subject="steps",
            )
        if holdup := find_holdup(progress, self._node.settings.data_dir, time.monotonic()):
            self._line.show(holdup, awaited, waited_s=waited_s)


class _WaitLine:
    """On a terminal, one line that updates during a long wait. Elsewhere, ever rarer lines.

    A cause that has hints also gets a lasting line, once for each set of members.
    """

    def __init__(self) -> None:
        self._waited_s = 0.0  # In earlier waits.
        self._log_at_s = LOG_INTERVAL_S_MIN
        # A time, and a member's steps at that time.
        self._first_seen: dict[tuple[str, HoldupCause], tuple[float, int]] = {}
        self._explained: set[tuple[HoldupCause, tuple[str, ...]]] = set()
        self._bar: Any = None
        self._is_shown = False

    def show(self, holdup: Holdup, awaited: Sequence[MemberProgress], *, waited_s: float) -> None:
        holdup = replace(holdup, message=holdup.message + self._estimate(holdup, awaited))
        total_s = self._waited_s + waited_s
        subject = (holdup.cause, tuple(member.id for member in awaited))
        if holdup.hints and waited_s >= REMEDY_S and subject not in self._explained:
            self._explained.add(subject)
            self._log_at_s = max(self._log_at_s, total_s + LOG_INTERVAL_S_MIN)
            self._clear()
            notify(str(holdup))
        elif waited_s >= 2 * CHECK_S and _is_terminal():
            self._draw(f"p2pnode: {holdup.message}")
        elif total_s >= self._log_at_s and not _is_terminal():
            self._log_at_s = total_s + min(LOG_INTERVAL_S_MAX, total_s)
            notify(holdup.message)

    def end_wait(self, seconds: float) -> None:
        self._waited_s += seconds
        self._explained = {each for each in self._explained if each[0] is HoldupCause.BUSY}
        self._clear()

    def _clear(self) -> None:
        if self._bar is not None:
            self._bar.close()
        elif self._is_shown:
            self._draw("")
        self._bar = None
        self._is_shown = False

    def _draw(self, text: str) -> None:
        self._is_shown = True
        if (tqdm := sys.modules.get("tqdm")) is None:
            sys.stderr.write(f"\r\x1b[K\x1b[?7l{text}\x1b[?7h")  # Cut off, instead of wrapped.
            sys.stderr.flush()
            return
        if self._bar is None:  # It gets a line below the script's own bars.
            self._bar = tqdm.tqdm(bar_format="{desc}", leave=False)
        self._bar.set_description_str(text)

    def _estimate(self, holdup: Holdup, awaited: Sequence[MemberProgress]) -> str:
        """Return how long the member that `holdup` describes needs, if it advances."""
        cause = holdup.cause
        last = next((member for member in awaited if member.id == holdup.member), None)
        if last is None or last.wait is None or not last.is_stepping:
            return ""
        now = time.monotonic()
        first_at, first_steps = self._first_seen.setdefault((last.id, cause), (now, last.steps))
        if last.steps < first_steps:  # It has restarted.
            del self._first_seen[last.id, cause]
        if not first_steps < last.steps < last.plan:
            return ""
        step_s = (now - first_at) / (last.steps - first_steps)
        if cause is HoldupCause.CATCHING_UP:
            left_s = step_s * (last.wait.first_step - last.steps)
            return f" (the wait ends in about {format_duration(left_s)})"
        if cause in (HoldupCause.IN_TRANSIT, HoldupCause.SLOWER):
            return f" (the run ends in about {format_duration(step_s * (last.plan - last.steps))})"
        return ""


def _is_terminal() -> bool:
    with suppress(AttributeError, ValueError):  # stderr may be missing or closed.
        return sys.stderr.isatty()
    return False
