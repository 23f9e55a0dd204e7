"""Judges the status document of a running daemon (`p2pnode.node.status`), part by part.

Owns this judgment. Keys that an older or newer daemon doesn't have are unknown, not wrong.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from p2pnode.monitoring.doctor.finding import Finding, fail, ok, unknown, warn

REFUSALS_MAX = 3  # the latest refusals that are shown
ALONE_S = 60.0  # a daemon that has been up for so long without peers gets a warning
STORED = {
    "state": "the node's state",
    "model": "the model",
    "blobs": "peers' models",
    "best": "the best model",
    "history": "the history of measurements",
}
DATA_CAP_STATES = {
    "no models": "the daily data cap is nearly used up, so no models cross",
    "spent": "the daily data cap is used up, so nothing crosses",
}

Status = Mapping[str, Any]


def check_running(status: Status) -> Iterator[Finding]:
    """Check every part of the node in the daemon's status."""
    yield from _check_parts(status)
    yield from _check_peers(status)
    yield from check_nat(status)
    data_cap = status.get("data_cap") or {}
    active = status.get("active") or {}
    if text := DATA_CAP_STATES.get(data_cap.get("state", "")):
        yield warn("data cap", f"{text} until {data_cap.get('until')}", "raise --data-cap, or wait")
    if active.get("resting"):
        text = (
            f"outside of its hours ({active.get('hours')}) this node rests, until "
            f"{active.get('until')}"
        )
        yield warn(
            "active", text, "wait, or change `active` in the config and start the node again"
        )
    if why := (privacy := status.get("privacy") or {}).get("why"):
        advice = (
            "to go on, set epsilon and steps in `private` above what all starts have used"
            if privacy["state"] == "spent"
            else "connect it to a peer"
        )
        yield warn(
            "privacy",
            f"{privacy.get('text')}; {why}",
            "use the new node" if privacy.get("is_handed_on") else advice,
        )
    if ignored := status.get("ignored"):
        advice = (
            "compare with them how classes are numbered and how data is prepared; once that is "
            "fixed, all count again"
        )
        yield warn("members", str(ignored.get("text")).removesuffix("."), advice)
    if harmful := status.get("harmful"):
        text = f"merges are refused because of the models of {', '.join(harmful)}"
        yield warn(
            "members",
            text,
            "compare with them how classes are numbered and how data is prepared; or `p2pnode "
            "peers ban`",
        )
    if ledger := status.get("ledger"):
        yield from _check_ledger(ledger)


def _check_parts(status: Status) -> Iterator[Finding]:
    trainer = status.get("trainer") or {}
    store = status.get("store") or {}
    state = str(trainer.get("state", ""))
    restarts = trainer.get("restarts") or 0
    if state.startswith("failing"):
        text = f"the training process fails again and again ({state.removeprefix('failing: ')})"
        yield fail(
            "trainer",
            text,
            "its traceback is in the daemon's log; fix the task, then restart the daemon",
        )
    elif restarts:
        yield warn(
            "trainer",
            f"the training process was restarted {restarts} times",
            "read the reason in the daemon's log",
        )
    elif state:
        yield ok("trainer", f"the training process is {state}")
    for part, what in STORED.items():
        if str(store.get(part, "")).startswith("failing"):
            text = f"{what} can't be written ({store[part].removeprefix('failing: ')})"
            yield fail(
                "storage", text, "make room on the disk, or give the directory back to its user"
            )
    for sink in status.get("metrics") or ():
        if error := sink.get("error"):
            yield warn(
                "metrics",
                f"measurements don't reach {sink.get('sink')} ({error})",
                "correct `metrics` in the config",
            )
    if errors := status.get("errors"):
        yield warn(
            "errors",
            f"{errors} internal errors since the start",
            "they are in the daemon's log; please report them",
        )


def _check_peers(status: Status) -> Iterator[Finding]:
    peers = status.get("peers")
    uptime = status.get("uptime_s") or 0.0
    if (ago := status.get("identity_in_use_s")) is not None:
        text = f"{ago:.0f} s ago a peer said that another running node has this node's identity"
        advice = (
            "if both still run, stop one, and start it with a new --data-dir; if the other is "
            "gone, there is nothing to do"
        )
        yield fail("identity", text, advice)
    if peers:
        yield ok("peers", f"connected to {peers} active peer{'s' if peers > 1 else ''}")
    elif peers == 0 and uptime > ALONE_S:
        yield warn(
            "peers",
            "no peer is connected",
            "the other findings say why; if none does, name a peer with --join",
        )
    elif peers == 0:
        yield unknown(
            "peers",
            f"no peer is connected yet, {uptime:.0f} s after the start",
            "look again in a minute",
        )
    for refusal in (status.get("refusals") or ())[:REFUSALS_MAX]:
        text = (
            f"a link to {refusal.get('peer_id')} failed {refusal.get('seconds_ago') or 0:.0f} s "
            f"ago: {refusal.get('reason')}"
        )
        yield warn(
            "peers", text, "docs/refusals.md has a line on each reason", str(refusal.get("peer_id"))
        )
    for reason, times in sorted((status.get("faults") or {}).items()):
        yield warn(
            "faults",
            f"{times} faults of peers: {reason}",
            "update the peers that the log names (PEER_FAULT)",
        )
    for source in status.get("discovery") or ():
        name = str(source.get("source"))
        if error := source.get("error"):
            yield warn(
                "discovery",
                f"finding peers by {name} fails ({error})",
                "the other ways go on; it is tried again",
                name,
            )
        elif source.get("last_success_s") is not None:
            yield ok(
                "discovery",
                f"finding peers by {name} works, {source.get('found') or 0} found last time",
                about=name,
            )


def check_nat(status: Status) -> Iterator[Finding]:
    """Report how others see the daemon: reachable or not, by which relays, and through what kind of
    router.
    """
    nat = status.get("nat") or {}
    relays = nat.get("relays") or ()
    match nat.get("reachability"):
        case "public":
            yield ok("nat", "peers can dial this node: a relay has tried it")
        case "private" if relays:
            yield ok(
                "nat",
                f"this node is behind a router or firewall; peers reach it through {len(relays)} "
                "relay(s)",
            )
        case "private":
            text = "a router or firewall blocks dials to this node, and no relay serves it"
            yield warn(
                "nat", text, "forward a port on the router, or name another relay with --via"
            )
        case _:
            text = "no relay has told the daemon whether peers can dial it"
            yield unknown(
                "nat",
                text,
                "name a relay with --via to find out; within one network it doesn't matter",
            )
    if nat.get("mapping") == "differs":
        text = (
            "the router gives this node another port for each destination (symmetric NAT): direct "
            "links rarely succeed"
        )
        yield warn("nat", text, "links stay relayed; forward a port on the router for direct ones")
    upnp = nat.get("upnp") or {}
    if upnp.get("address"):
        yield ok("upnp", f"the router maps {upnp['address']} to this node (UPnP)")
    elif upnp.get("state") == "asking":
        yield unknown(
            "upnp",
            "the daemon is asking the router for a port mapping (UPnP)",
            "look again in a minute",
        )
    elif upnp.get("state") and nat.get("reachability") != "public":
        text = f"the router maps no port by UPnP ({upnp['state']})"
        yield warn(
            "upnp", text, "turn UPnP on in the router, or forward a port there and announce it"
        )
    for relay in nat.get("relay_nodes") or ():
        if relay.get("error"):
            text = f"the relay {relay.get('address')} doesn't help ({relay['error']})"
            yield warn("relay", text, "name another with --via", str(relay.get("address")))


def _check_ledger(ledger: Status) -> Iterator[Finding]:
    """Check that a ledger node's entries are published, and that equal entries give equal bits on
    all nodes.
    """
    if held_back := ledger.get("held_back"):
        yield warn(
            "ledger",
            f"what this node learns isn't published now: {held_back}",
            "look again in some minutes",
        )
    if diverged := ledger.get("diverged"):
        text = f"{diverged} times a peer with the same gradients had other bits"
        yield fail(
            "ledger",
            text,
            "test the memory of both machines (the log names the peer), and please report it",
        )
    if forked := ledger.get("forked"):
        text = (
            f"{len(forked)} member(s) signed two things at one step: {', '.join(map(str, forked))}"
        )
        yield warn("ledger", text, "look whether one identity runs in two places")
    if not held_back and not diverged:
        yield ok(
            "ledger",
            f"gradients of {ledger.get('authors')} nodes, {ledger.get('missing') or 0} missing",
        )
