"""Run all checks in order, within a deadline.

A running daemon is asked for its status and dials the peers itself. Without a daemon, the doctor
dials them with the node's key. A check that hangs or raises does not hide the other findings.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Iterator, Sequence
from dataclasses import replace
from pathlib import Path

from p2pnode.config.config import Config
from p2pnode.errors import ConfigError, ControlError, NotRunning
from p2pnode.monitoring.client import ask_async, fetch_status_async
from p2pnode.monitoring.doctor import peers
from p2pnode.monitoring.doctor.directory import check_directory, check_disk
from p2pnode.monitoring.doctor.finding import Finding, FindingCode, Level, fail, ok, unknown, warn
from p2pnode.monitoring.doctor.invitations import Targets, read_targets
from p2pnode.monitoring.doctor.listening import check_listen, check_mdns, check_reach
from p2pnode.monitoring.doctor.machine import check_clock, check_descriptors
from p2pnode.monitoring.doctor.proxy import check_proxy, check_tunnel
from p2pnode.monitoring.doctor.running import check_running
from p2pnode.monitoring.doctor.stopped import credentials, recent_peers
from p2pnode.monitoring.status import NodeStatus
from p2pnode.network.access import key_file
from p2pnode.network.access.joining import all_relays
from p2pnode.network.access.keyring import Keyring
from p2pnode.network.dial_trace import ADDRESSES_MAX, PUBLIC_DIAGNOSIS_S_MAX, DialStep, DialTrace
from p2pnode.network.status import AccessState, ReachabilityState
from p2pnode.protocols.wire.identity import peer_text
from p2pnode.storage.lock import lock_holder, unreleased_elsewhere
from p2pnode.storage.runs import Run, read_runs

log = logging.getLogger(__name__)

STATUS_TIMEOUT_S = 10.0  # A daemon under load answers in a second or two.
CHECK_TIMEOUT_S = 10.0  # Local checks have shorter timeouts of their own.
DIAL_TIMEOUT_S = PUBLIC_DIAGNOSIS_S_MAX + 10.0  # Dials run concurrently, after libp2p is imported.
TOTAL_TIMEOUT_S = STATUS_TIMEOUT_S + DIAL_TIMEOUT_S + 5.0
_OVERLOADED = "try again when this machine is less busy"


async def examine(
    directory: Path, config: Config | ConfigError, given: Sequence[str] = ()
) -> list[Finding]:
    """Examine a node, whether or not it is running.

    Args:
        directory: The node's data directory.
        config: Its settings, or the error that loading them raised.
        given: Multiaddrs and invitations to dial. By default, the node's known peers are dialed.
    """
    if isinstance(config, ConfigError):
        remedy = "fix the file, because the checks below had to use the default settings"
        findings = [fail("config", config.code, str(config), remedy)]
        config = Config(data_dir=directory)
    else:
        findings = [ok("config", "the configuration can be read")]
    if len(given) > ADDRESSES_MAX:
        text = f"only the first {ADDRESSES_MAX} of {len(given)} addresses are checked"
        remedy = "run `p2pnode doctor` again with the other addresses"
        findings.append(warn("doctor", FindingCode.TOO_MANY_ADDRESSES, text, remedy))
    try:
        async with asyncio.timeout(TOTAL_TIMEOUT_S):
            await _Examination(directory, config, given[:ADDRESSES_MAX], findings).run()
    except TimeoutError:
        text = f"the examination timed out after {TOTAL_TIMEOUT_S:.0f} s"
        findings.append(fail("doctor", FindingCode.TIMED_OUT, text, _OVERLOADED))
    return findings


class _Examination:
    """One run of all checks. It appends to `findings` as it goes, so a timeout keeps them."""

    def __init__(
        self, directory: Path, config: Config, given: Sequence[str], findings: list[Finding]
    ) -> None:
        self._directory = directory
        self._config = config
        self._given = given
        self._findings = findings
        self._status: NodeStatus | None = None
        self._keyring: Keyring | None = None
        self._resumable: Run | None = None
        self._is_daemon_unresponsive = False
        self._large_packets_work = False

    async def run(self) -> None:
        await self._check_machine()
        self._load_keyring()
        self._load_runs()
        self._config = replace(self._config, via=all_relays(self._config, self._keyring))
        targets = self._choose_targets()
        await self._check_network(targets)
        self._findings += self._list_untested()

    async def _check_machine(self) -> None:
        self._findings += await _guarded("directory", check_directory(self._directory))
        self._findings += await _guarded("disk", check_disk(self._directory))
        self._findings += await _guarded("clock", check_clock(self._directory, time.time()))
        self._findings.append(await self._fetch_status())
        pid = self._status.pid if self._status else None
        self._findings += await _guarded("descriptors", check_descriptors(pid))

    async def _fetch_status(self) -> Finding:
        holder = lock_holder(self._directory)
        holder = holder or unreleased_elsewhere(self._directory)
        self._is_daemon_unresponsive = holder is not None
        try:
            self._status = await fetch_status_async(self._directory, STATUS_TIMEOUT_S)
        except NotRunning:
            if holder is None:
                return ok("daemon", "no daemon runs in this directory; checking without one")
            if holder.is_remote:
                text = f"{holder} has locked {self._directory}, and can't be reached from here"
                return unknown("daemon", text, f"run `p2pnode doctor` on {holder.host}")
            text = f"{holder} has locked {self._directory}, but does not respond"
            remedy = "wait a minute in case it is starting, then kill it and start it again"
            return fail("daemon", FindingCode.DAEMON_UNRESPONSIVE, text, remedy)
        except TimeoutError:
            text = f"{holder or 'the daemon'} did not respond within {STATUS_TIMEOUT_S:.0f} s"
            remedy = "check its log, and restart it if this persists"
            return fail("daemon", FindingCode.DAEMON_UNRESPONSIVE, text, remedy)
        except (ControlError, ConfigError) as error:
            text = f"the daemon can't report its status: {error}"
            return fail("daemon", error.code, text, "check its log")
        self._is_daemon_unresponsive = False
        return ok("daemon", f"the daemon runs (process {self._status.pid}, {self._status.state})")

    def _load_keyring(self) -> None:
        # `check_directory` has already reported unreadable files.
        try:
            self._keyring = key_file.load(self._directory)
        except OSError:
            pass
        except ConfigError as error:
            remedy = "rejoin with an invitation from a member"
            self._findings.append(fail("keys", error.code, str(error), remedy))

    def _load_runs(self) -> None:
        try:
            runs = read_runs(self._directory)
        except OSError:  # `check_directory` has reported it.
            return
        except ConfigError as error:
            remedy = "the node does not start until then"
            self._findings.append(fail("runs", error.code, str(error), remedy))
            return
        if runs and not runs[-1].is_finished:
            self._resumable = runs[-1]

    def _choose_targets(self) -> Targets:
        targets, findings = read_targets(self._given or self._config.join, self._keyring)
        self._findings += findings
        if self._given or targets.addresses or self._status:
            return targets
        return Targets(recent_peers(self._directory))

    async def _check_network(self, targets: Targets) -> None:
        config = self._config
        status = self._status
        if config.open or (status and status.access is AccessState.OPEN):
            text = "the swarm is open: any node that finds this node may join"
            remedy = "turn `open` off, and send invitations"
            self._findings.append(warn("swarm", FindingCode.OPEN_SWARM, text, remedy))

        if status is not None:
            component_check = _guarded("daemon", check_running(status))
        else:
            component_check = _guarded("mdns", check_mdns(config))
        (
            proxy_findings,
            listen_findings,
            component_findings,
            peer_findings,
            relay_findings,
        ) = await asyncio.gather(
            _guarded("proxy", check_proxy()),
            _guarded("listen", self._check_listen()),
            component_check,
            _guarded("peer", self._check_peers(targets), timeout_s=DIAL_TIMEOUT_S),
            _guarded("relay", self._check_relays(), timeout_s=DIAL_TIMEOUT_S),
        )
        self._findings += listen_findings
        self._findings += await _guarded("reach", check_reach(config, status, targets.addresses))
        self._findings += component_findings

        has_daemon = status is not None or self._is_daemon_unresponsive
        if not (has_daemon or targets.addresses or config.mdns or config.via):
            text = "this node can't find peers: it has no address to join, no relay and no mDNS"
            remedy = "join with an invitation, unless this is the swarm's first node"
            self._findings.append(warn("sources", FindingCode.NO_PEER_SOURCES, text, remedy))
        self._findings += proxy_findings + relay_findings + peer_findings

    async def _check_listen(self) -> list[Finding]:
        if self._is_daemon_unresponsive:
            return [unknown("listen", "the daemon does not report where it listens")]
        return await check_listen(self._config, self._status)

    async def _check_peers(self, targets: Targets) -> list[Finding]:
        if not targets.addresses and (self._given or not self._status):
            return []
        if self._is_daemon_unresponsive:  # Its peers would mistake the dial for a reconnection.
            return [unknown("peer", "no peer was dialed, because the daemon does not respond")]
        traces, swarm = await self._dial(targets)
        self._large_packets_work = any(DialStep.ECHO in trace.passed for trace in traces)
        optional = await self._optional_peers(targets) if any(trace.ok for trace in traces) else ()
        findings: list[Finding] = []
        for trace in traces:
            findings += check_tunnel(trace)
            finding = peers.check_peer(trace, swarm)
            if trace.peer in optional and trace.failed in (DialStep.CONNECT, DialStep.RELAY):
                finding = replace(finding, level=Level.WARN)
            findings.append(finding)
            findings += peers.check_peer_clock(trace, time.time())
        return findings

    async def _optional_peers(self, targets: Targets) -> set[str]:
        """Return the members of which some may be unreachable, as long as one responds."""
        if targets.invitation is not None:
            others = (member.peer for member in targets.invitation.members)
            return set(map(peer_text, (targets.invitation.peer, *others)))
        if self._given or self._status is None:
            return set()
        answer = await ask_async(self._directory, {"do": "peers"}, STATUS_TIMEOUT_S)
        return {member["peer_id"] for member in answer["roster"]}

    async def _check_relays(self) -> list[Finding]:
        if self._is_daemon_unresponsive or not self._config.via:
            return []
        traces, _ = await self._dial(Targets(self._config.via))
        findings: list[Finding] = []
        for trace in traces:
            findings += check_tunnel(trace)
            findings.append(peers.check_relay(trace))
        return findings

    async def _dial(self, targets: Targets) -> tuple[list[DialTrace], str]:
        """Return a trace for each target, and the name of this node's swarm.

        A running daemon that is given no targets dials the peers that it knows. It cannot check an
        invitation to another swarm, so this process does that.
        """
        addresses = targets.addresses[:ADDRESSES_MAX]
        config = self._config
        keyring = self._keyring
        invitation = None if config.open else targets.invitation
        if invitation and keyring and keyring.swarm_id != invitation.swarm_id:
            keyring = None
        is_guest = invitation is not None and keyring is None
        if self._status is not None and not is_guest:
            request = {"do": "diagnose", "addresses": addresses}
            answer = await ask_async(self._directory, request, DIAL_TIMEOUT_S)
            return [DialTrace.read(trace) for trace in answer["traces"]], self._status.swarm

        # These imports are slow, and needed only if there is a peer to dial.
        from p2pnode.network.libp2p.diagnostic_dial import DialIdentity, diagnose_dials
        from p2pnode.protocols.api.settings import swarm_digest

        seed, admission, swarm = credentials(self._directory, config, keyring, targets)
        run = self._resumable
        identity = DialIdentity(
            seed,
            swarm_digest(swarm),
            run.schema if run else None,
            admission,
            bounds=config.bounds,
            run=run.id if run else b"",
            is_guest=is_guest,
            bootstrap=config.bootstrap_peers,
        )
        return await diagnose_dials(identity, addresses), swarm

    def _list_untested(self) -> list[Finding]:
        """If nothing failed but the node has no peer or no merge, list what was not tested."""
        status = self._status
        has_failure = any(finding.level is Level.FAIL for finding in self._findings)
        if has_failure or (status and status.peers and status.merges):
            return []
        untested = []
        if not self._large_packets_work:
            untested.append("the path to a peer, with full-sized packets")
        if not (status and status.nat and status.nat.reachability is ReachabilityState.PUBLIC):
            untested.append("whether other machines can dial this node")
        if not (status and status.steps):
            untested.append("whether the task trains")
        untested.append("the state, settings and data of the other nodes")
        remedy = (
            "run `p2pnode doctor INVITATION` on another member's machine with this node's "
            "invitation, and the reverse"
        )
        return [unknown("untested", f"not tested: {'; '.join(untested)}", remedy)]


async def _guarded(
    name: str,
    check: Awaitable[list[Finding]] | Iterator[Finding],
    *,
    timeout_s: float = CHECK_TIMEOUT_S,
) -> list[Finding]:
    """Return the findings of a check, or an "unknown" finding if it hangs or raises."""
    try:
        async with asyncio.timeout(timeout_s):
            return list(check) if isinstance(check, Iterator) else await check
    except TimeoutError:
        return [unknown(name, f"this check took longer than {timeout_s:.0f} s", _OVERLOADED)]
    except ControlError as error:  # The daemon refused, for example because it is starting.
        return [unknown(name, str(error))]
    except Exception as error:
        log.debug("a check failed", exc_info=error)
        text = f"this check failed ({type(error).__name__}: {error})"
        return [unknown(name, text, "please report it")]
