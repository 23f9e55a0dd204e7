"""Runs all checks: their order, their targets and their deadlines.

Owns the order of the findings and the deadlines. A running daemon is asked for its status, and
probes the peers itself; without a daemon we probe them with its key. Ends within
`EXAMINATION_S_MAX`, whatever hangs.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import secrets
import sqlite3
import time
from collections.abc import Awaitable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from p2pnode.config.config import Config
from p2pnode.config.invitation import Invitation, check_time, date, decode
from p2pnode.errors import ConfigError, ControlError, NotRunning
from p2pnode.monitoring.client import ask_async, fetch_status_async
from p2pnode.monitoring.doctor import machine, peers, running
from p2pnode.monitoring.doctor.finding import Finding, Level, fail, ok, unknown, warn
from p2pnode.monitoring.status import NodeStatus
from p2pnode.network.access import key_file
from p2pnode.network.access.keyring import Keyring
from p2pnode.network.access.policy import Access
from p2pnode.network.admission import AdmissionCheck, OpenAdmission
from p2pnode.network.dial_trace import ADDRESSES_MAX, DIAGNOSIS_S_MAX, DialStep, DialTrace
from p2pnode.network.status import AccessState, ReachabilityState
from p2pnode.protocols.membership.roster import Roster
from p2pnode.protocols.wire.identity import KEY_BYTES, Identity, PeerId, peer_from_text, peer_text
from p2pnode.storage.checkpoints import DIRECTORY, list_checkpoints
from p2pnode.storage.directory import KEY_FILE, lock_holder, parse_seed

STATUS_S_MAX = 10.0  # a daemon under load answers in a second or two
SMALL_S_MAX = 10.0  # listening, multicast DNS: their own deadlines are shorter
WALK_S_MAX = DIAGNOSIS_S_MAX + 10.0  # all probes at once, and loading libp2p before
EXAMINATION_S_MAX = STATUS_S_MAX + WALK_S_MAX + 5.0


log = logging.getLogger(__name__)


@dataclass(slots=True)
class Case:
    """Node under examination.

    `status`: of the running daemon, or None; `given`: a person's addresses and invitations.
    """

    directory: Path
    config: Config
    given: Sequence[str]
    findings: list[Finding]
    status: NodeStatus | None = None
    mute: bool = False  # a daemon has locked the directory, and doesn't answer
    echoed: bool = False  # full-sized packets have come back from a peer
    keyring: Keyring | None = None


async def examine(
    directory: Path, config: Config | ConfigError, given: Sequence[str] = ()
) -> list[Finding]:
    """Return all findings about the node of `directory`.

    `config`: its config, or the error in it.
    """
    findings = [ok("config", "the configuration can be read")]
    if isinstance(config, ConfigError):
        findings = [
            fail("config", str(config), "fix the file; the checks below go by the defaults")
        ]
        config = Config(data_dir=directory)
    if len(given) > ADDRESSES_MAX:
        text = f"only the first {ADDRESSES_MAX} of {len(given)} addresses are looked at"
        findings.append(warn("doctor", text, "run `p2pnode doctor` again with the other addresses"))
    try:
        async with asyncio.timeout(EXAMINATION_S_MAX):
            await _examine(Case(directory, config, given[:ADDRESSES_MAX], findings))
    except TimeoutError:
        text = f"the examination was broken off after {EXAMINATION_S_MAX:.0f} s"
        findings.append(fail("doctor", text, "this machine is overloaded; try again"))
    return findings


async def _examine(case: Case) -> None:
    directory = case.directory
    config = case.config
    findings = case.findings
    findings += await _run("directory", machine.check_directory(directory))
    findings += await _run("disk", machine.check_disk(directory))
    findings += await _run("clock", machine.check_clock(directory, time.time()))
    findings.append(await _ask_daemon(case))
    status = case.status
    findings += await _run("descriptors", machine.check_descriptors(status.pid if status else None))
    try:
        case.keyring = key_file.load(directory)
    except (ConfigError, OSError) as error:
        # The check of the directory reports the rest.
        if isinstance(error, ConfigError) and "others can read" not in str(error):
            findings.append(
                fail("keys", str(error), "a member's invitation brings this node back in")
            )
    targets, about = read_targets(case.given or config.join, case.keyring)
    findings += about
    if not (case.given or targets.addresses or status):
        targets = Targets(remembered(directory))
    if config.open or (status and status.access is AccessState.OPEN):
        text = "the swarm is open: every node that finds this one may join"
        findings.append(warn("swarm", text, "run without --open, and send invitations"))
    listen, parts, walks, relays = await asyncio.gather(
        _run("listen", machine.check_listen(config, case.status, mute=case.mute)),
        _run("daemon", running.check_running(status))
        if status
        else _run("mdns", machine.check_mdns(config)),
        _run("peer", _walk(case, targets), WALK_S_MAX),
        _run("relay", _walk_to_relays(case), WALK_S_MAX),
    )
    findings += (
        listen + await _run("reach", machine.check_reach(config, status, targets.addresses)) + parts
    )
    if not (status or case.mute or targets.addresses or config.mdns or config.via):
        text = (
            "this node can't find peers: it has no address to join and no relay, and mdns is false"
        )
        advice = (
            "join with an invitation or an address (--join); the first node of a swarm needs none"
        )
        findings.append(warn("sources", text, advice))
    findings += relays + walks
    findings += _untested(case)


def _untested(case: Case) -> Iterator[Finding]:
    """List what wasn't tested, if no check has failed although the node has no peer or has merged
    nothing.
    """
    status = case.status
    if any(one.level is Level.FAIL for one in case.findings) or (
        status and status.peers and status.merges
    ):
        return
    tested = {
        "the way to a peer, with full-sized packets": case.echoed,
        "whether other machines can dial this node": status
        and status.nat
        and status.nat.reachability is ReachabilityState.PUBLIC,
        "whether the task trains": status and status.steps,
        "the state, settings and data of the other nodes": False,
    }
    text = "; ".join(what for what, was in tested.items() if not was)
    advice = (
        "run `p2pnode doctor INVITATION` on another member's machine with this node's invitation, "
        "and the reverse"
    )
    yield unknown("untested", f"not tested: {text}", advice)


async def _run(
    id: str, check: Awaitable[list[Finding]] | Iterator[Finding], seconds: float = SMALL_S_MAX
) -> list[Finding]:
    """Return the check's findings; if it hangs or raises, a finding that says so, so that the other
    findings are still shown.
    """
    try:
        async with asyncio.timeout(seconds):
            return list(check) if isinstance(check, Iterator) else await check
    except TimeoutError:
        return [
            unknown(
                id,
                f"this check took longer than {seconds:.0f} s",
                "this machine is overloaded; try again",
            )
        ]
    except ControlError as error:  # the daemon's own answer, such as that it is starting
        return [unknown(id, str(error))]
    except Exception as error:  # a bug of ours in one check must not hide the other findings
        log.debug("a check failed", exc_info=error)
        return [
            unknown(id, f"this check failed ({type(error).__name__}: {error})", "please report it")
        ]


# --- the daemon -----------------------------------------------------------------------------------


async def _ask_daemon(case: Case) -> Finding:
    holder = lock_holder(case.directory)
    case.mute = bool(holder)
    try:
        case.status = await fetch_status_async(case.directory, STATUS_S_MAX)
    except NotRunning:
        if not holder:
            return ok("daemon", "no daemon runs on this directory; looking without one")
        advice = (
            "it is starting, hangs, or has lost its control socket: wait a minute, then end it "
            f"with `kill {holder}`"
        )
        return fail(
            "daemon", f"process {holder} holds {case.directory}, but answers no questions", advice
        )
    except TimeoutError:
        text = (
            f"the daemon on this directory (process {holder}) doesn't answer within "
            f"{STATUS_S_MAX:.0f} s"
        )
        return fail("daemon", text, "look at its log; if it goes on, kill it and start it again")
    except (ControlError, ConfigError) as error:
        return fail("daemon", f"the daemon can't say how it is: {error}", "look at its log")
    case.mute = False
    return ok("daemon", f"the daemon runs (process {case.status.pid}, {case.status.state})")


# --- probes ---------------------------------------------------------------------------------------


async def _walk(case: Case, targets: Targets) -> list[Finding]:
    if not targets.addresses and (case.given or not case.status):
        return []
    if case.mute:  # its peers would take the probe for that daemon dialing again
        return [
            unknown(
                "peer", "no peer was dialed, because the daemon of this directory doesn't answer"
            )
        ]
    traces, swarm = await _traces(case, targets)
    case.echoed = any(DialStep.ECHO in trace.passed for trace in traces)
    return [
        finding
        for trace in traces
        for finding in (peers.of_peer(trace, swarm), *peers.of_clocks(trace, time.time()))
    ]


async def _walk_to_relays(case: Case) -> list[Finding]:
    if case.mute or not case.config.via:
        return []
    traces, _ = await _traces(case, Targets(case.config.via))
    return list(map(peers.of_relay, traces))


async def _traces(case: Case, targets: Targets) -> tuple[list[DialTrace], str]:
    """Return the trace to each target, and our swarm's name.

    Without targets, a running daemon probes those that it knows.
    """
    addresses = targets.addresses[:ADDRESSES_MAX]
    if case.status:
        answer = await ask_async(
            case.directory, {"do": "diagnose", "addresses": addresses}, WALK_S_MAX
        )
        return list(map(DialTrace.read, answer["traces"])), case.status.swarm
    # Heavy: only when there is a peer to probe.
    from p2pnode.network.libp2p.diagnostic_dial import DialIdentity, diagnose_dials
    from p2pnode.protocols.api.settings import swarm_digest

    seed, admission, swarm = credentials(case.directory, case.config, case.keyring, targets)
    saved = list_checkpoints(case.directory / DIRECTORY, [])
    # Of the model that this node saved last.
    schema = bytes.fromhex(saved[0].schema) if saved else None
    identity = DialIdentity(seed, swarm_digest(swarm), schema, admission, bounds=case.config.bounds)
    return await diagnose_dials(identity, addresses), swarm


# --- invitations ----------------------------------------------------------------------------------
# Checks that an invitation is complete, valid, and for our swarm.
#
# Owns those checks. Never shows an invitation: findings name its swarm and its end.


_NEW = "ask a member to run `p2pnode invite`"


@dataclass(frozen=True, slots=True)
class Targets:
    """Members' addresses to probe, and the invitation that some of them came from."""

    addresses: tuple[str, ...]
    invitation: Invitation | None = None


def read_targets(texts: Sequence[str], ring: Keyring | None) -> tuple[Targets, list[Finding]]:
    """Return the targets in a person's texts, with a finding about each invitation."""
    addresses: list[str] = []
    invitation: Invitation | None = None
    findings: list[Finding] = []
    for text in texts:
        # Any other text may be a part of an invitation, and is never quoted.
        if text.startswith("/"):
            addresses.append(text)
            continue
        try:
            opened = decode(text)
        except ConfigError as error:
            findings.append(fail("invitation", str(error), _NEW))
            continue
        addresses += opened.join
        if opened.secret:
            invitation = opened
        findings.append(_check(opened, ring))
    return Targets(tuple(dict.fromkeys(addresses)), invitation), findings


def _check(invitation: Invitation, ring: Keyring | None) -> Finding:
    name = f"the invitation to swarm '{invitation.swarm}'"
    now = time.time()
    if ring and ring.swarm_id != invitation.swarm_id and not ring.created:
        text = f"{name} is to another swarm than the one this node belongs to, '{ring.swarm}'"
        return fail(
            "invitation",
            text,
            "one data directory belongs to one swarm: use another --data-dir for this one",
        )
    if ring and ring.swarm_id == invitation.swarm_id and ring.keys:
        return ok("invitation", f"{name} isn't needed: this node is a member already")
    try:
        check_time(invitation, now)
    except ConfigError:
        text = f"{name} expired on {date(invitation.expires)}, and the clock here says {date(now)}"
        return fail("invitation", text, f"if the clock is right, {_NEW}; else set the clock")
    if not invitation.addresses:
        return fail(
            "invitation",
            f"{name} names no address of its maker",
            f"let its maker listen, and {_NEW}",
        )
    until = f", until {date(invitation.expires)}" if invitation.secret else ""
    return ok("invitation", f"{name} is whole and good{until}")


# --- stopped nodes --------------------------------------------------------------------------------
# Reads what a stopped node left in its directory: its key and its last peers.
#
# Owns this reading, so that the doctor can dial peers as this node would. Changes nothing, not even
# a database's journal: the files are opened read-only.


REMEMBERED_MAX = 4  # peers of earlier runs that are probed when no address was given


def remembered(directory: Path) -> tuple[str, ...]:
    """Return an address of each of the peers that this node reached last."""
    path = directory / "state.db"
    found = []
    try:
        with contextlib.closing(
            sqlite3.connect(f"{path.absolute().as_uri()}?mode=ro&immutable=1", uri=True)
        ) as db:
            latest = (
                "SELECT peer, addresses FROM peers ORDER BY reached DESC, seen DESC, peer LIMIT ?"
            )
            rows = db.execute(latest, (REMEMBERED_MAX,)).fetchall()
        for peer, addresses in rows:
            name = f"/p2p/{peer_text(PeerId(peer))}"
            found += [address.removesuffix(name) + name for address in json.loads(addresses)[:1]]
    except (sqlite3.Error, ValueError, TypeError, AttributeError):
        return ()  # none yet; or a damaged one, which the next start sets aside and logs
    return tuple(found)


def credentials(
    directory: Path, config: Config, ring: Keyring | None, targets: Targets
) -> tuple[bytes, AdmissionCheck, str]:
    """Return key, gate and swarm name to dial with when no daemon runs.

    Uses a temporary key if the directory has none.
    """
    try:
        seed = parse_seed((directory / KEY_FILE).read_bytes())
    except (OSError, ValueError):
        seed = secrets.token_bytes(KEY_BYTES)
    invitation = targets.invitation
    if ring is None and invitation:
        ring = Keyring(
            invitation.swarm, invitation.swarm_id, (), invitation, swarm_mode=invitation.swarm_mode
        )
    if ring is None or config.open:
        return seed, OpenAdmission(), config.swarm
    named = []
    for address in targets.addresses:
        with contextlib.suppress(ValueError):  # it names no peer, as its probe will say
            named.append(peer_from_text(address.rpartition("/p2p/")[2]))
    return (
        seed,
        Access(Identity(seed), ring, Roster(ring.swarm_id), invitation=invitation, named=named),
        ring.swarm,
    )
