"""Find the metadata of the run that `join` is going to enter, before there is a model or a node.

No member admits the caller, so an invitation keeps all of its uses. The data directory is only
read, so all ranks of a distributed job may do this.
"""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from p2pnode.config.config import Config
from p2pnode.config.invitation import Invitation, check_time, decode, is_invitation
from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.metadata.stored_member import credentials, recent_peers, stored_roster
from p2pnode.network.access import key_file
from p2pnode.network.access.keyring import Keyring
from p2pnode.notices import notify
from p2pnode.protocols.encoding.metadata import Metadata
from p2pnode.protocols.wire.identity import peer_text
from p2pnode.status.alerts import REMINDER_S
from p2pnode.status.reach import describe_no_response
from p2pnode.storage.metadata import parse_metadata, stored_metadata
from p2pnode.storage.runs import find_run, left_runs, read_runs

RETRY_DELAY_S = 2.0


class MetadataSource:
    """Asks the members, and falls back on the run that this member would resume.

    Args:
        directory: The data directory.
        invitation: An invitation to the swarm, which a member doesn't need.
        run: The run's name, or None for any.
        continue_finished: See `join`.
        bootstrap: The entry points of the public network, if the user has opted in.

    Attributes:
        is_creator: True if this member has created the swarm, or is going to.
        is_member: False until it has been admitted.
        sender: The peer id of the member that has sent the latest metadata.
        has_answer: True if any member has answered the latest request, even from another run.
    """

    def __init__(
        self,
        directory: Path,
        invitation: Invitation | None,
        *,
        run: str | None,
        continue_finished: bool = False,
        bootstrap: tuple[str, ...] = (),
    ) -> None:
        self.sender = ""
        self.has_answer = False
        self._directory = directory
        self._invitation = invitation
        self._bootstrap = bootstrap
        self._dial_errors: list[str] = []
        keyring = self._load_keyring()
        self.is_creator = invitation is None if keyring is None else bool(keyring.created)
        self.is_member = self.is_creator or bool(keyring and keyring.keys)
        if invitation is None and keyring is not None and not keyring.keys:
            self._invitation = keyring.invitation

        runs = [
            each for each in read_runs(directory) if keyring and each.swarm_id == keyring.swarm_id
        ]
        previous = find_run(runs, run)
        continue_finished |= previous is not None and previous.keeps_name
        if previous is not None and previous.is_finished and not continue_finished:
            previous = None
        self._name = run if previous is None else previous.name
        self._finished = [each.id for each in left_runs(runs, continued=previous)]
        self._stored = None if previous is None else stored_metadata(previous.directory)
        self._keeps_stored = continue_finished and self._stored is not None

    def _load_keyring(self) -> Keyring | None:
        keyring = key_file.load(self._directory)
        if keyring and self._invitation and keyring.swarm_id != self._invitation.swarm_id:
            return None
        return keyring

    def find(self, wait_s: float, *, is_quiet: bool = False) -> Metadata | None:
        """Return the run's metadata, which may be provisional, or None if there is no run yet.

        Every member but the creator waits up to `wait_s` for a run, so that members that start at
        once use the same values.

        Raises:
            ConfigError: The invitation has expired, or was refused.
        """
        if self._keeps_stored:
            return self._stored
        deadline = time.monotonic() + wait_s
        remind_at = time.monotonic() + REMINDER_S if is_quiet else 0.0
        while (found := self._ask()) is None:
            if self._stored is not None or self.is_creator or time.monotonic() >= deadline:
                return self._stored
            if time.monotonic() >= remind_at:
                notify(f"waiting for the run's metadata: {self._describe_problem()}")
                remind_at = time.monotonic() + REMINDER_S
            time.sleep(RETRY_DELAY_S)
        self._stored = None  # The members have moved on from it.
        return found

    def unavailable(self) -> ConfigError:
        """Return the error for a `find` that has waited in vain."""
        return ConfigError(
            f"the run's metadata did not arrive: {self._describe_problem()}",
            code=ErrorCode.METADATA_UNAVAILABLE,
            subject="invitation",
        )

    def _describe_problem(self) -> str:
        if self.has_answer or self._invitation is None:
            return "no member has started this run yet"
        return describe_no_response(
            self._invitation, uses_public_network=bool(self._bootstrap), reasons=self._dial_errors
        )

    def _ask(self) -> Metadata | None:
        directory = self._directory
        invitation = self._invitation
        keyring = self._load_keyring()  # The member may have been admitted meanwhile.
        is_admitted = keyring is not None and bool(keyring.keys)
        known = recent_peers(directory) if is_admitted else ()
        addresses = tuple(dict.fromkeys((*(invitation.join if invitation else ()), *known)))
        if keyring is not None:
            roster = stored_roster(directory, keyring)
            banned = tuple(map(peer_text, roster.banned))
            addresses = tuple(address for address in addresses if not address.endswith(banned))
        if invitation is not None and not is_admitted:
            check_time(invitation, time.time())
        if not addresses:
            return None

        from p2pnode.network.libp2p.initial_weights import fetch_headers
        from p2pnode.network.libp2p.plain_dial import DialIdentity

        seed, admission = credentials(directory, keyring, invitation, addresses)
        identity = DialIdentity(seed, admission, bootstrap=self._bootstrap)
        request = fetch_headers(identity, addresses, self._name, self._finished)
        with ThreadPoolExecutor(1) as thread:  # A notebook's thread has an event loop already.
            answers, self._dial_errors = thread.submit(asyncio.run, request).result()
        self.has_answer = any(not answer.is_refused for answer in answers)
        for answer in answers:
            if (metadata := parse_metadata(answer.data)) is not None:
                self.sender = answer.peer
                return metadata
        if answers and not (self.has_answer or is_admitted):
            raise ConfigError(
                "the inviting member refused the invitation, which has expired, is used up or "
                "was revoked by a ban",
                "pass the data_dir that has joined with it",
                "ask for a new one",
                code=ErrorCode.METADATA_UNAVAILABLE,
                subject="invitation",
            )
        return None


def source_for(settings: Config, *, continue_finished: bool) -> MetadataSource:
    """Return the source for a loop that is going to join with these settings."""
    invitation = next((decode(text) for text in settings.join if is_invitation(text)), None)
    return MetadataSource(
        settings.data_dir,
        invitation,
        run=settings.run,
        continue_finished=continue_finished or settings.serve,
        bootstrap=settings.bootstrap_peers,
    )
