"""Formats the status document for people: one screen for the whole node, a few lines for each peer.

Owns words and widths only: `p2pnode.node.status` makes the document, and `cli/control.py` asks for
it. Keys that a daemon of another version leaves out are shown as unknown.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from datetime import datetime
from pathlib import Path
from typing import Any

from p2pnode.cli.render import UNKNOWN, Document, count, duration, number, percent, plain, size
from p2pnode.config.config import command
from p2pnode.config.invitation import BANNED, OPEN

SCREEN_LINES = 24  # of an ordinary terminal: `status` fits into it, whatever the number of peers
PEERS_MIN = 2  # peers shown by `status`, whatever the length of the rest
ID_END = 8  # last characters of a peer id, which are also a node's default name
DIGEST_SHOWN = 16  # hex digits
MEMBER_COLUMNS = ("member", "id", "age", "test", "links", "version", "heard")
BRIEF_COLUMNS = (
    "  peer",
    "via",
    "for",
    "round trip",
    "last exchange",
    "score",
    "sent",
    "received",
    "address",
)

Lines = Iterator[tuple[str, str]]  # labels and texts


def screen(document: Document, directory: Path) -> list[str]:
    """Return the whole status, in `SCREEN_LINES` lines unless there are many faults.

    `directory`: for the commands that it names.
    """
    if document.get("state") == "starting":  # it has read neither its keys nor its model
        up = duration(document.get("uptime_s"))
        return [
            f"node  process {document.get('pid')}, starting for {up}",
            f"task  {document.get('task')}",
        ]
    head = list(_node(document, directory))
    tail = list(_health(document, directory))
    width = max(len(label) for label, _ in (*head, *tail))
    upper, lower = (
        [f"{label.ljust(width)}  {value}" for label, value in lines] for lines in (head, tail)
    )
    # The table's head, and "… more".
    room = max(PEERS_MIN, SCREEN_LINES - len(upper) - len(lower) - 2)
    return [*upper, *_peers(document.get("peer_list") or [], room, directory), *lower]


def _node(document: Document, directory: Path) -> Lines:
    """Yield the state of the node, with what it has learned."""

    def get(key: str) -> Any:
        value = document.get(key)
        return UNKNOWN if value is None else value

    field = document.get
    state = "paused" if field("paused") and get("state") == "running" else get("state")
    ways = {
        OPEN: "ANY NODE may join",
        BANNED: "a member can let this machine in again",
    }
    access = ways.get(get("access"), f"others join by {command('invite', directory)}")
    yield (
        "node",
        f"{get('name')} ({get('peer_id')}), process {get('pid')}, {state}, up "
        f"{duration(field('uptime_s'))}",
    )
    yield "swarm", f"{get('swarm')}, task {get('task')}"
    yield "access", f"{get('access')}: {access}"
    yield "address", str(get("join"))
    if nat := field("nat"):
        yield "reach", _reach(nat)
    if (refusals := field("refusals")) and not field("peers"):
        yield (
            "refused",
            f"{duration(refusals[0].get('seconds_ago'))} ago: {refusals[0].get('reason')}",
        )
    # Since peers met another node with the same identity.
    if (met := field("identity_in_use_s")) is not None:
        yield (
            "IDENTITY",
            f"another running node had it too {duration(met)} ago: was the data directory copied? "
            "If both run, stop one",
        )
    yield from _learning(document)
    yield _metric(document)
    if privacy := field("privacy"):
        steps = (
            privacy.get("steps_max")
            and f"{count(privacy.get('steps'))} of {count(privacy['steps_max'])} steps"
        )
        yield "privacy", "; ".join(filter(None, (privacy.get("text"), steps, privacy.get("why"))))
    if trouble := field("trouble"):
        yield "DATA", trouble
    speed = field("samples_per_second")  # ledger modes don't measure it
    pace = "" if speed is None else f" at {number(speed, 0)} samples per second"
    yield "loss", f"test {number(field('test_loss'))}, train {number(field('train_loss'))}{pace}"
    yield (
        "traffic",
        f"{size(field('bytes_sent'))} sent, {size(field('bytes_received'))} "
        f"received{_data_cap(field('data_cap'))}",
    )
    if held := [f"{name} {size(rate)}/s" for name, rate in (field("rates") or {}).items() if rate]:
        yield "held to", ", ".join(held)
    if active := field("active"):
        now = "rests" if active.get("resting") else "takes part"
        yield "active", f"{active.get('hours')}; {now} until {active.get('until')}"
    if fetches := field("fetches"):
        yield "fetching", _fetching(fetches)
    yield "peers", f"{count(field('peers'))} active, {count(field('peers_known'))} more known"


def _learning(document: Document) -> Lines:
    """Yield the progress of training: in models, in gradients, or both."""
    field = document.get
    if field("mode") not in ("scalars", "sparse"):
        yield (
            "age",
            f"{count(field('age'))} local updates seen, {count(field('steps'))} of them here",
        )
        yield "merges", f"{count(field('merges'))}, {count(field('merges_refused'))} refused"
    if part := field("participation"):
        rounds = (
            f"trained for {count(part.get('trained'))}, aggregated {count(part.get('aggregated'))}"
        )
        activity = "resting" if (field("active") or {}).get("resting") else part.get("activity")
        yield "round", f"{count(part.get('round'))}: {activity}; {rounds}"
    if scalars := field("ledger"):
        yield from _gradients(document, scalars)


def _gradients(document: Document, scalars: Document) -> Lines:
    """Yield the number of gradients or sparse updates, their authors, and the digest of the
    resulting parameters.
    """
    kind, made, learns = (
        ("updates", "made", "learning")
        if document.get("mode") == "sparse"
        else ("gradients", "measured", "measuring")
    )
    parts = [f"{count(document.get('ledger_entries'))} of {count(scalars.get('authors'))} nodes"]
    parts.append(f"{count(scalars.get('own_steps'))} {made} here")
    if unsaid := scalars.get("unsaid"):
        parts.append(f"{count(unsaid)} of them not published yet")
    if cut := scalars.get("cut"):
        parts.append(f"{count(cut)} compacted")
    if waiting := scalars.get("waiting"):
        parts.append(f"{count(waiting)} larger or more than others have made, and not counted yet")
    each = f"{number(document.get('bytes_per_gradient'), 2)} bytes each on a link"
    state = "paused" if scalars.get("paused") else learns
    if missing := scalars.get("missing"):
        state += f", lacks {count(missing)}"
    elif scalars.get("settled"):
        state += ", has all that peers have"
    bits = [
        f"{name} {str(document.get(f'{name}_digest') or UNKNOWN)[:DIGEST_SHOWN]}"
        for name in ("state", "ledger")
    ]
    yield kind, f"{', '.join(parts)}; {each}"
    yield "bits", f"{', '.join(bits)}; {state}"


def _alarms(scalars: Document) -> Lines:
    """Yield the states that need a person's attention."""
    if held_back := scalars.get("held_back"):
        yield "held back", f"what this node learns isn't published now: {held_back}"
    if believed := scalars.get("believed"):
        yield (
            "trust",
            f"each of {believed} members can spoil the model; a swarm created with --set "
            "byzantine_max=2 bears two attackers",
        )
    if scalars.get("outgrown"):
        yield (
            "size",
            "with so many members modest takes fewer bytes; `p2pnode renew NEW_DIR` changes to "
            "it, if mode is auto",
        )
    if diverged := scalars.get("diverged"):
        yield (
            "DIVERGED",
            f"{diverged} times a peer with the same gradients had other bits: a bug or broken "
            "hardware",
        )
    if forked := scalars.get("forked"):
        names = ", ".join(str(peer)[-ID_END:] for peer in forked)
        yield (
            "forked",
            f"{names} signed two things at one step, as a machine does that was put back while it "
            "ran",
        )


def _metric(document: Document) -> tuple[str, str]:
    """Return the last test and its age. The first test is of an untrained model."""
    tested = document.get("tested_s")
    name = str(document.get("metric", "accuracy"))
    ago = "" if tested is None else f" ({duration(tested)} ago)"
    is_share = document.get("test_metric") is None or document.get("test_accuracy") is not None
    shown, kind = (percent, "accuracy") if is_share else (number, "metric")
    own = (
        ""
        if document.get("local_metric") is None
        else f", before exchange {shown(document['local_metric'])}"
    )
    return (
        name,
        f"test {shown(document.get(f'test_{kind}'))}{ago}{own}, alone "
        f"{shown(document.get(f'alone_{kind}'))}",
    )


def _reach(nat: Document) -> str:
    """Say how peers can reach this node, as far as relays have found out."""
    words = {
        "public": "public: others can dial us",
        "private": "private: behind a router or firewall",
    }
    parts = [words.get(str(nat.get("reachability")), "unknown: no relay has tried to dial us")]
    if seen := nat.get("seen_as"):
        parts.append(f"seen as {', '.join(seen[:2])}")
    if address := (upnp := nat.get("upnp") or {}).get("address"):
        parts.append(f"let in by the router at {address}")
    elif "wasn't asked" in upnp.get("state", ""):
        parts.append(upnp["state"])
    if relays := nat.get("relays"):
        parts.append(f"reached by {len(relays)} relay{'s' if len(relays) > 1 else ''}")
    return ", ".join(parts)


def _fetching(fetches: list[Document]) -> str:
    """Return the models that are being fetched."""
    done, total = (sum(one.get(key) or 0 for one in fetches) for key in ("chunks", "chunks_total"))
    sources = {peer for one in fetches for peer in one.get("sources") or ()}
    parked = sum(bool(one.get("parked")) for one in fetches)
    waiting = f", {parked} waiting for a peer that has the rest" if parked else ""
    return f"{len(fetches)} models, {done} of {total} pieces, from {len(sources)} peers{waiting}"


def _data_cap(data_cap: Document | None) -> str:
    """Format the use of the daily data cap."""
    if not data_cap:
        return ""
    words = {
        "no models": f": no models until {data_cap.get('until')}",
        "spent": f": used up, silent until {data_cap.get('until')}",
    }
    return (
        f"; data cap {size(data_cap.get('used'))} of {size(data_cap.get('limit'))} "
        f"today{words.get(str(data_cap.get('state')), '')}"
    )


def _health(document: Document, directory: Path) -> Lines:
    """Yield the state of each part of the node, and how it finds peers."""
    for source in document.get("discovery") or ():
        yield f"by {source.get('source')}", _source(source)
    yield "training", _state(document.get("trainer"))
    yield "storage", _state(document.get("store"))
    for one in document.get("metrics") or ():
        yield (
            "metrics",
            f"{one.get('sink')}: {f'failing, {error}' if (error := one.get('error')) else 'ok'}",
        )
    if saved := _checkpoint(document):
        yield "checkpoint", saved
    for peer in document.get("harmful") or ():
        yield (
            "HARMFUL",
            "merges are refused because of a peer's models; "
            f"{command(f'peers ban {peer}', directory)} shuts it out",
        )
    if ignored := document.get("ignored"):
        yield "IGNORED", str(ignored.get("text"))
    yield from _alarms(document.get("ledger") or {})
    for reason, times in sorted(
        (document.get("faults") or {}).items(), key=lambda item: (-item[1], item[0])
    ):
        yield f"fault ×{times}", reason


def _source(source: Document) -> str:
    """Format last success, last error and next attempt of one discovery source."""
    success = source.get("last_success_s")
    next_try = source.get("next_try_s")
    parts = [
        f"found {source.get('found') or 0}, {duration(success)} ago"
        if success is not None
        else "found no peer yet"
    ]
    if error := source.get("error") or source.get("last_error"):
        since = source.get("last_error_s")
        parts.append(f"failed{'' if since is None else f' {duration(since)} ago'}: {error}")
    idle = "listens" if source.get("listens") else "waits until peers are missing"
    parts.append(idle if next_try is None else f"next try in {duration(next_try)}")
    return "; ".join(parts)


def _checkpoint(document: Document) -> str:
    """Return the age of the last checkpoint, and the disk space of checkpoints and of everything
    else.
    """
    last = document.get("checkpoint") or {}
    parts = []
    if last.get("number"):
        parts.append(
            f"number {last['number']}, {duration(last.get('age_s'))} old, {size(last.get('bytes'))}"
        )
        parts.append(
            f"took {number(last.get('seconds'), 2)} s, all of them {percent(last.get('share'))} "
            "of the time"
        )
    if written := document.get("bytes_written"):
        parts.append(f"{size(written)} written to disk since the start")
    return "; ".join(parts)


def _state(parts: Document | None) -> str:
    """Format the state of a part of the node, such as `state ok, model not yet`."""
    return (
        ", ".join(f"{name} {value}" for name, value in (parts or {}).items() if name != "pid")
        or UNKNOWN
    )


# --- peers ----------------------------------------------------------------------------------------


def _peers(peers: list[Document], room: int, directory: Path) -> list[str]:
    if not peers:
        return []
    rows = map(_brief, peers[:room])
    more = (
        [f"  and {len(peers) - room} more: {command('peers', directory)}"]
        if len(peers) > room
        else []
    )
    return [*plain(BRIEF_COLUMNS, rows), *more]


def _brief(peer: Document) -> tuple[str, ...]:
    """Return the cells of `BRIEF_COLUMNS`."""
    return (
        f"  …{str(peer['peer_id'])[-ID_END:]}",
        str(peer.get("via") or UNKNOWN),
        duration(peer.get("since_s")),
        _milliseconds(peer.get("round_trip_s")),
        _ago(peer.get("last_exchange_s")),
        number(peer.get("score"), 1),
        size(peer.get("bytes_sent")),
        size(peer.get("bytes_received")),
        _address(peer),
    )


def peer_lines(peer: Document) -> list[str]:
    """Return everything about one peer, in 80 characters.

    The first line is only its id, to be copied for `peers ban`.
    """
    get = peer.get
    active = "active" if get("active") else "not active"
    active += ", its updates are ignored" if get("ignored") else ""
    return [
        str(peer["peer_id"]),
        f"  {active}, {get('via') or UNKNOWN} at {_address(peer)} for {duration(get('since_s'))}",
        (
            f"  {count(get('offers'))} offers, {count(get('merges'))} merges, last exchange "
            f"{_ago(get('last_exchange_s'))}"
        ),
        (
            f"  round trip {_milliseconds(get('round_trip_s'))}, score {number(get('score'), 1)}, "
            f"{size(get('bytes_sent'))} sent, {size(get('bytes_received'))} received"
        ),
    ]


def _address(peer: Document) -> str:
    """Return the address without the peer id at its end, and without a relay's."""
    return str(peer.get("address") or UNKNOWN).partition("/p2p/")[0]


def _milliseconds(seconds: float | None) -> str:
    return UNKNOWN if seconds is None else f"{1000 * seconds:.0f} ms"


def _ago(seconds: float | None) -> str:
    return UNKNOWN if seconds is None else f"{duration(seconds)} ago"


def roster_lines(roster: Iterable[Document]) -> list[str]:
    """Return a line for each member with its inviter, in the order in which they joined."""
    lines = []
    for one in roster:
        when = datetime.fromtimestamp(one["at"]).astimezone().strftime("%Y-%m-%d %H:%M")
        came = (
            f"invited by {one['inviter']}, came {when}"
            if one["invited_by"]
            else "created the swarm"
        )
        lines.append(f"{one['name']}  {came}")
    return lines


# --- the swarm ------------------------------------------------------------------------------------


def member_rows(members: Iterable[Mapping[str, Any]]) -> list[tuple[str, ...]]:
    """Return the cells of `MEMBER_COLUMNS`: a row for each member that this node knows, itself
    first.
    """
    return [
        (
            str(one.get("name")),
            "…" + str(one.get("id"))[-ID_END:],
            count(one.get("age")),
            score(one.get("metric"), one.get("value"))
            if one.get("epsilon") is None
            else f"private, epsilon {one['epsilon']:.1f}",
            count(len(one.get("links") or ())),
            str(one.get("version") or UNKNOWN),
            "this node" if not index else f"{duration(one.get('seconds_ago'))} ago",
        )
        for index, one in enumerate(members)
    ]


def score(metric: str | None, value: float | None) -> str:
    """Format a metric: `accuracy 93.4 %`, `perplexity 12.345`.

    A metric with accuracy in its name is a share.
    """
    shown = percent(value) if metric and "accuracy" in metric else number(value)
    return UNKNOWN if value is None else f"{metric} {shown}"
