"""Check the proxy that the environment names: the variable, the connection, and each tunnel."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import suppress

from p2pnode.errors import ConfigError
from p2pnode.monitoring.doctor.finding import Finding, FindingCode, ok, warn
from p2pnode.network.dial_trace import (
    STEP_S_MAX,
    DialFault,
    DialStep,
    DialTrace,
    parse_dial_target,
)
from p2pnode.network.proxy import Route, proxy_from_environment


async def check_proxy() -> list[Finding]:
    """Report whether the proxy accepts connections. Without a proxy, report nothing."""
    try:
        proxy = proxy_from_environment()
    except ConfigError as error:
        return [warn("proxy", error.code, str(error), "correct it, or no proxy is used")]
    if proxy is None:
        return []
    try:
        async with asyncio.timeout(STEP_S_MAX):
            _, writer = await asyncio.open_connection(proxy.host, proxy.port)
    except (OSError, ValueError) as error:
        reason = getattr(error, "strerror", None) or str(error) or "no answer in time"
        text = f"the proxy {proxy} can't be reached ({reason}), so only direct connections work"
        remedy = f"check the host and the port in {proxy.variable}, or unset it"
        return [warn("proxy", DialFault.PROXY_UNREACHABLE, text, remedy)]
    writer.close()
    return [ok("proxy", f"the proxy {proxy} accepts connections")]


def check_tunnel(trace: DialTrace) -> Iterator[Finding]:
    """Report which route a dial took. `peers.py` explains a proxy's refusal."""
    target = parse_dial_target(trace.address)
    if target is None:
        return
    destination = f"{target.host} port {target.port}"
    if DialStep.TUNNEL in trace.passed:
        text = f"the proxy {trace.proxy} opens a tunnel to {destination}"
        yield ok("proxy", text, about=trace.address)
    elif trace.proxy and DialStep.CONNECT in trace.passed:
        text = (
            f"the proxy {trace.proxy} opens no tunnel to {destination}, but it is reached directly"
        )
        yield ok("proxy", text, about=trace.address)
    elif not trace.proxy and trace.failed in (DialStep.NAME, DialStep.CONNECT):
        with suppress(ConfigError):  # `check_proxy` reports it.
            proxy = proxy_from_environment()
            if proxy and proxy.route(target.host, target.port) is Route.PROXY_FIRST:
                text = f"this shell has {proxy.variable}, but the daemon dials without a proxy"
                remedy = "restart the daemon with that variable (`Environment=` in a systemd unit)"
                yield warn("proxy", FindingCode.PROXY_NOT_USED, text, remedy, about=trace.address)
