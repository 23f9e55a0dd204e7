"""Daemons must recover fully after proxies cut, reset, delay, stall, throttle and refuse links.

Each daemon announces its proxy's address, so every connection passes through the proxy of the
daemon that was dialed.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from tests.soak.counts import Outcome
from tests.soak.daemon import Daemon, SoakError, Usage
from tests.soak.swarm import Swarm, swarm
from tests.support.proxy import Fault, Proxy, plan

FAULTS = "proxy faults"
HEALED_S_MAX = 150.0  # backoff delays reach a minute, and the machine may be busy
# For descriptors and threads: closed links linger for several 10 s timeouts.
BACK_S_MAX = 60.0
# Allowed descriptors above the baseline: a link being renewed, or a control request.
FILES_MORE_MAX = 4
# Allowed bytes above the baseline: an estimate for the allocator and for error-path caches.
MEMORY_MORE_MAX = 48 << 20


@contextmanager
def behind_proxies(
    directory: Path, victims: int, **settings: Any
) -> Iterator[tuple[Swarm, list[Proxy]]]:
    """Start a swarm with a proxy in front of each daemon, in the order of `Swarm.all`."""
    names = [*(f"victim{i}" for i in range(victims)), "observer"]
    with ExitStack() as stack:
        proxies = [Proxy() for _ in names]
        for proxy in proxies:
            stack.callback(proxy.close)
        more = {name: _addresses(proxy) for name, proxy in zip(names, proxies, strict=True)}
        yield stack.enter_context(swarm(directory, victims, more, **settings)), proxies


def _addresses(proxy: Proxy) -> dict[str, str]:
    """Return the address that a daemon listens on, and the address that it announces."""
    proxy.target = _free_port()
    return {
        "listen": f"/ip4/127.0.0.1/tcp/{proxy.target}",
        "announce": f"/ip4/127.0.0.1/tcp/{proxy.port}",
    }


def _free_port() -> int:
    import socket

    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        return int(listener.getsockname()[1])


def faulty(
    made: Swarm, proxies: list[Proxy], seconds: float, outcome: Outcome, seed: int = 0
) -> Outcome:
    """Inject faults for `seconds`, then check the recovery."""
    made.learning(60.0)
    before = {member.name: member.usage() for member in made.all}
    carried = sum(proxy.carried for proxy in proxies)
    count = _misbehave(proxies, seconds, seed)
    for proxy in proxies:
        proxy.apply(Fault())
    began = time.monotonic()
    complaints = [*_healed(made), *made.errors(), *made.wrong()]
    healed_s = time.monotonic() - began
    complaints += [
        complaint for member in made.all if (complaint := _back(member, before[member.name]))
    ]
    outcome.tried(FAULTS, "; ".join(complaints), count)
    outcome.figures |= {
        "faults": count,
        "healed_s": round(healed_s, 1),
        "connections": sum(proxy.connections for proxy in proxies),
        "megabytes": round((sum(proxy.carried for proxy in proxies) - carried) / 1e6, 1),
    }
    return outcome


def _misbehave(proxies: list[Proxy], seconds: float, seed: int) -> int:
    """Run the schedule in real time, and return the number of faults."""
    began = time.monotonic()
    never = threading.Event()
    count = 0
    ends: list[tuple[float, int]] = []
    for at, number, fault in plan(seed, seconds, len(proxies)):
        while ends and ends[0][0] <= at:  # faults that are over by then
            when, which = ends.pop(0)
            never.wait(max(0.0, began + when - time.monotonic()))
            proxies[which].apply(Fault())
        never.wait(max(0.0, began + at - time.monotonic()))
        proxies[number].apply(fault)
        ends = sorted([*(end for end in ends if end[1] != number), (at + fault.seconds, number)])
        count += 1
    never.wait(max(0.0, began + seconds - time.monotonic()))
    return count


def _healed(made: Swarm) -> list[str]:
    """Check the swarm's recovery after the last fault."""
    try:
        made.connected(HEALED_S_MAX)
        made.learning(60.0)
    except SoakError as error:
        return [str(error)]
    return []


def _back(member: Daemon, before: Usage) -> str:
    """Wait until usage is back at the baseline. Return a description of any excess, or ''."""
    end = time.monotonic() + BACK_S_MAX
    while True:
        now = member.usage()
        files = now.files - before.files
        memory = now.memory - before.memory
        if (
            files <= FILES_MORE_MAX
            and now.threads <= before.threads + 1
            and memory <= MEMORY_MORE_MAX
        ):
            return ""
        if time.monotonic() > end:
            return (
                f"{member.name} holds {files} descriptors, {now.threads - before.threads} threads, "
                f"{memory >> 20} MiB more"
            )
        threading.Event().wait(0.5)
