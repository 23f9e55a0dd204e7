"""Encode and decode invitations: short strings that let a new node find and join a swarm.

An invitation's secret never appears in a `repr` or in an error message. `access/keyring.py` checks
secrets, and `errors.redact` removes invitations from text that others may see.

The string is `p2pnode1`, followed by these fields in base58 (sizes in bytes):

* version (1), flags (1), swarm mode (2), expiry in Unix seconds (4), swarm id (8);
* the seed of the invitation's key (16), secret (16), uses (2), epoch (2) and the creator's
  signature (64);
* if flag 4 is set, because another member has passed the invitation on: the creator's id (32);
* the swarm's name, the inviter's peer id (32), and a list of the inviter's binary multiaddrs;
* a list of relays, each a binary multiaddr with its peer id;
* the number of other members (1), and for each its peer id (32) and a list of multiaddrs;
* a truncated SHA-256 checksum (4).

Flag 1 is always set. Flag 2 means that one of the inviter's addresses is in an overlay VPN. The
name, each list and each multiaddr have a one-byte length prefix.

Mail, chat programs, PDFs and terminals wrap and quote the string, but they drop no characters.
`find_invitations` therefore joins the letters and digits after the prefix, and finds the end by the
checksum.

Sources: Bitcoin's base58check, and Magic Wormhole's codes.
"""

import hashlib
import io
import os
import re
import struct
import unicodedata
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime

import base58

from p2pnode.config.addresses import names_peer, split_addresses, split_list
from p2pnode.config.swarm_mode import MODE_BYTES, MODELS_MODE, decode_mode, encode_mode
from p2pnode.errors import INVITATION_START, ConfigError, ErrorCode, with_hints
from p2pnode.protocols.wire.identity import KEY_BYTES, SIGNATURE_BYTES, PeerId, peer_text
from p2pnode.protocols.wire.members import SKEW_S_MAX, SWARM_ID_BYTES, Invite, invitation_key
from p2pnode.protocols.wire.messages import CIRCUIT, Contact

PREFIX = "p2pnode1"
VERSION = 1
# Length after the prefix. The minimum leaves room for shorter invitations of other versions.
CHARACTERS_MIN = 73
CHARACTERS_MAX = 512  # Decoding base58 is quadratic.
NAME_BYTES_MAX = 64
ADDRESSES_MAX = 6  # Of the inviter: public, in a VPN, local, and through other members.
RELAYS_MAX = 2
MEMBERS_MAX = 3  # Besides the inviter. Each adds about 60 characters.
MEMBER_ADDRESSES_MAX = 2
ADDRESS_BYTES_MAX = 96  # An IPv6 relay address has 59 bytes, and a long DNS name has more.
BINARY_BYTES_MAX = 366  # What fits into CHARACTERS_MAX at 1.366 characters per byte.
EXPIRY_BYTES = 4
SECRET_BYTES = 16
SEED_BYTES = 16
CHECKSUM_BYTES = 4
USES = 20  # Default number of identities admitted.
LIFE_S = 7 * 24 * 3600  # The default: long enough to read a mail, and short for a secret.
LIFE_S_MAX = 366 * 24 * 3600
FILE_BYTES_MAX = 1 << 16  # A long mail.
_HAS_SECRET = 1
_HAS_VPN_ADDRESS = 2
_IS_PASSED_ON = 4
# Version, flags, swarm mode, expiry, swarm id.
_HEAD = struct.Struct(f">BB{MODE_BYTES}sI{SWARM_ID_BYTES}s")
# Seed, secret, uses, epoch, signature.
_SECRET_PART = struct.Struct(f">{SEED_BYTES}s{SECRET_BYTES}sHH{SIGNATURE_BYTES}s")
_NEWER = with_hints("the invitation was made by a newer p2pnode", "install that version")
# Escaped line breaks, percent and quoted-printable codes, and terminal colors.
_ESCAPES = re.compile(r"\\[nrt]|[%=][0-9A-F]{2}|\x1b\[[\d;]*[A-Za-z]")


@dataclass(frozen=True, slots=True)
class Invitation:
    """A decoded invitation.

    Attributes:
        peer: The inviter: the swarm's creator, or a member that has passed the invitation on.
        addresses: The inviter's multiaddrs, without the /p2p/ suffix.
        expires: Unix seconds.
        seed: Seed of the key with which a newcomer proves that it holds the invitation.
        secret: Derived from the swarm's keys, so a ban invalidates it.
        uses: Number of identities that the invitation admits.
        signature: The creator's signature over `invite`.
        epoch: See `Invite`.
        creator: The swarm's creator, unless that is `peer`.
        relays: The multiaddrs, with /p2p/, of the inviter's relays. A guest keeps them as its own.
        members: Other members that can admit a guest, with multiaddrs as in `addresses`.
        has_vpn_address: Whether one of `addresses` is in an overlay VPN, which only the inviter
            can tell.
    """

    swarm: str
    swarm_id: bytes
    peer: PeerId
    addresses: tuple[str, ...]
    expires: int
    seed: bytes = field(repr=False)
    secret: bytes = field(repr=False)
    uses: int
    signature: bytes = field(repr=False)
    epoch: int = 0
    creator: PeerId | None = None
    swarm_mode: str = MODELS_MODE
    relays: tuple[str, ...] = ()
    members: tuple[Contact, ...] = ()
    has_vpn_address: bool = False

    @property
    def invite(self) -> Invite:
        """The public part, which all members may see."""
        return Invite(
            by=self.creator or self.peer,
            key=invitation_key(self.seed).peer,
            uses=self.uses,
            expires=self.expires,
            epoch=self.epoch,
            signature=self.signature,
        )

    @property
    def join(self) -> tuple[str, ...]:
        """The multiaddrs to dial, each ending in /p2p/<peer>. The inviter's come first.

        A node keeps only the first few addresses of a peer, so the relayed ones precede the others.
        """
        targets: list[str] = []
        for member in (Contact(self.peer, self.addresses), *self.members):
            suffix = f"/p2p/{peer_text(member.peer)}"
            circuits = [relay + CIRCUIT for relay in self.relays if not relay.endswith(suffix)]
            targets += [address + suffix for address in (*circuits, *member.addresses)]
        return tuple(dict.fromkeys(targets))


def encode(invitation: Invitation) -> str:
    """Return the invitation as a string of at most `CHARACTERS_MAX` after the prefix.

    Relays have priority over the inviter's addresses, and those over other members. What doesn't
    fit is omitted, last ones first.

    Raises:
        ConfigError: The swarm's name is too long.
    """
    name = invitation.swarm.encode()
    if len(name) > NAME_BYTES_MAX:
        raise ConfigError(
            f"the swarm's name is too long for an invitation: expected at most {NAME_BYTES_MAX} "
            f"bytes, got {len(name)} bytes",
            code=ErrorCode.INVALID_VALUE,
            subject="swarm",
        )
    flags = _HAS_SECRET
    flags |= _HAS_VPN_ADDRESS if invitation.has_vpn_address else 0
    flags |= _IS_PASSED_ON if invitation.creator else 0
    head = _HEAD.pack(
        VERSION, flags, encode_mode(invitation.swarm_mode), invitation.expires, invitation.swarm_id
    )
    head += _SECRET_PART.pack(
        invitation.seed,
        invitation.secret,
        invitation.uses,
        invitation.epoch,
        invitation.signature,
    )
    head += invitation.creator or b""
    head += bytes([len(name)]) + name + invitation.peer
    room = BINARY_BYTES_MAX - len(head) - CHECKSUM_BYTES
    # Each list leaves a byte for the count of every list that is encoded later.
    relays = _encode_addresses(invitation.relays, RELAYS_MAX, room - 2)
    addresses = _encode_addresses(invitation.addresses, ADDRESSES_MAX, room - len(relays) - 1)
    members = _encode_members(invitation.members, room - len(relays) - len(addresses))
    body = head + addresses + relays + members
    return PREFIX + base58.b58encode(body + _checksum(body)).decode("ascii")


def _encode_addresses(texts: Iterable[str], count_max: int, room: int) -> bytes:
    from p2pnode.config.multiaddr import packed

    binary = (data for data in map(packed, texts) if len(data) <= ADDRESS_BYTES_MAX)
    return _encode_list((bytes([len(data)]) + data for data in binary), count_max, room)


def _encode_members(members: Iterable[Contact], room: int) -> bytes:
    encoded = (
        member.peer + _encode_addresses(member.addresses, MEMBER_ADDRESSES_MAX, BINARY_BYTES_MAX)
        for member in members
    )
    return _encode_list(encoded, MEMBERS_MAX, room)


def _encode_list(items: Iterable[bytes], count_max: int, room: int) -> bytes:
    """Return a count and the items that fit, in at most `room` bytes."""
    chosen: list[bytes] = []
    room -= 1
    for item in items:
        if len(chosen) < count_max and len(item) <= room:
            chosen.append(item)
            room -= len(item)
    return bytes([len(chosen)]) + b"".join(chosen)


def is_relay_address(address: str) -> bool:
    """Return True if a node can use `address`, from an invitation, as one of its relays."""
    return names_peer(address) and CIRCUIT not in address


def find_targets(text: str) -> tuple[str, ...]:
    """Return the invitations in pasted text, followed by the multiaddrs that it lists."""
    if invitations := find_invitations(text):
        return (*invitations, *filter(names_peer, split_list(text)))
    return () if PREFIX in text else split_addresses(text)  # A damaged one must be reported.


def read_join(text: str) -> tuple[str, ...]:
    """Return the invitations and multiaddrs in a `join` value, or else the value itself.

    A value of the form `@FILE` stands for that file's content.

    Raises:
        ConfigError: The file is unreadable, empty or too large.
    """
    if targets := find_targets(text):
        return targets
    if not text.startswith("@"):
        return (text,)
    name = os.path.expanduser(text[1:])  # A shell doesn't expand ~ after @.
    if PREFIX in name:  # A damaged invitation, which must not be quoted.
        raise ConfigError(
            "join has a damaged invitation after the @",
            f"paste it again, starting at {PREFIX}",
            code=ErrorCode.INVALID_INVITATION,
            subject="join",
        )
    try:
        with open(name, "rb") as file:
            data = file.read(FILE_BYTES_MAX + 1)
    except (OSError, ValueError) as error:
        reason = error.strerror if isinstance(error, OSError) else error
        raise ConfigError(
            f"join can't read '{name}' ({reason}); expected a file with an invitation",
            code=ErrorCode.UNREADABLE_FILE,
            subject="join",
        ) from None
    if len(data) > FILE_BYTES_MAX:
        raise ConfigError(
            f"join can't use '{name}', which is too large; expected a file with an invitation",
            code=ErrorCode.UNREADABLE_FILE,
            subject="join",
        )
    if not (content := plain_text(data)):
        raise ConfigError(
            f"join can't use '{name}', which is empty",
            "write the invitation there (`p2pnode invite`)",
            code=ErrorCode.UNREADABLE_FILE,
            subject="join",
        )
    return find_targets(content) or (content,)


def plain_text(data: bytes) -> str:
    """Decode a file or a pipe. From UTF-16, which PowerShell writes, this keeps the ASCII."""
    return data.replace(b"\0", b"").decode("utf-8-sig", "ignore").strip()


def find_invitations(text: str) -> tuple[str, ...]:
    """Return the complete invitations in `text`, in their original form."""
    # NFKC expands ligatures such as the "fi" in a PDF.
    _, *parts = INVITATION_START.split(_ESCAPES.sub(" ", unicodedata.normalize("NFKC", text)))
    invitations = dict[str, None]()
    for version, rest in zip(parts[::2], parts[1::2], strict=True):
        if version == PREFIX[-1] and (whole := next(filter(_verified_body, _readings(rest)), None)):
            invitations[PREFIX + whole] = None
    return tuple(invitations)


def _readings(text: str) -> Iterator[str]:
    """Yield candidates for an invitation's body: the prefixes of the joined words of `text`."""
    words = re.findall("[0-9A-Za-z]+", text)
    joined = "".join(words)[:CHARACTERS_MAX]
    yield from (joined[:end] for end in range(len(joined), CHARACTERS_MIN - 1, -1))


def _verified_body(characters: str) -> bytes | None:
    """Decode base58 and strip the checksum. Return None if the checksum is wrong."""
    try:
        data = base58.b58decode(characters)
    except ValueError:
        return None
    body = data[:-CHECKSUM_BYTES]
    checksum = data[-CHECKSUM_BYTES:]
    return body if body and checksum == _checksum(body) else None


def decode(text: str) -> Invitation:
    """Return the first invitation in `text`, even if it has expired.

    Raises:
        ConfigError: There is no valid invitation. The message quotes none of `text`.
    """
    body = _verified_body(next(iter(find_invitations(text)), "").removeprefix(PREFIX))
    versions = INVITATION_START.findall(text)
    if body is None and not versions:
        raise ConfigError(
            "not an invitation: expected the output of `p2pnode invite`, which starts with "
            f"{PREFIX}",
            code=ErrorCode.INVALID_INVITATION,
        )
    if body is None and PREFIX[-1] in versions:
        raise ConfigError(
            "the invitation is damaged: its end is missing, or a character is wrong",
            f"paste it again, from {PREFIX} to its last character",
            code=ErrorCode.INVALID_INVITATION,
        )
    if body is None or body[0] != VERSION:
        raise ConfigError(_NEWER, code=ErrorCode.NEWER_VERSION)
    try:
        return _parse_body(body)
    except IndexError, ValueError:  # Only a forged invitation gets here.
        raise ConfigError(
            "the invitation is malformed",
            "ask for a new one (`p2pnode invite`)",
            code=ErrorCode.INVALID_INVITATION,
        ) from None


def _parse_body(body: bytes) -> Invitation:
    from p2pnode.config.multiaddr import unpacked

    rest = io.BytesIO(body)

    def take(count: int) -> bytes:
        if len(part := rest.read(count)) < count:
            raise ValueError("too short")
        return part

    def take_prefixed() -> bytes:
        return take(take(1)[0])

    def take_count(count_max: int) -> int:
        if (count := take(1)[0]) > count_max:
            raise ValueError("too many")
        return count

    def take_addresses(count_max: int) -> tuple[str, ...]:
        return tuple(unpacked(take_prefixed()) for _ in range(take_count(count_max)))

    _, flags, swarm_mode, expires, swarm_id = _HEAD.unpack(take(_HEAD.size))
    if not flags & _HAS_SECRET:
        raise ValueError("no secret")
    seed, secret, uses, epoch, signature = _SECRET_PART.unpack(take(_SECRET_PART.size))
    creator = PeerId(take(KEY_BYTES)) if flags & _IS_PASSED_ON else None
    swarm = take_prefixed().decode()
    peer = PeerId(take(KEY_BYTES))
    addresses = take_addresses(ADDRESSES_MAX)
    relays = take_addresses(RELAYS_MAX)
    members = tuple(
        Contact(PeerId(take(KEY_BYTES)), take_addresses(MEMBER_ADDRESSES_MAX))
        for _ in range(take_count(MEMBERS_MAX))
    )
    if (
        rest.read()
        or not swarm.isprintable()
        or not 0 < len(swarm.encode()) <= NAME_BYTES_MAX
        or not all(map(is_relay_address, relays))
    ):
        raise ValueError("out of bounds")
    return Invitation(
        swarm=swarm,
        swarm_id=swarm_id,
        peer=peer,
        addresses=addresses,
        expires=expires,
        seed=seed,
        secret=secret,
        uses=uses,
        epoch=epoch,
        signature=signature,
        creator=creator,
        swarm_mode=decode_mode(swarm_mode),
        relays=relays,
        members=members,
        has_vpn_address=bool(flags & _HAS_VPN_ADDRESS),
    )


def _checksum(body: bytes) -> bytes:
    return hashlib.sha256(b"p2pnode invitation" + body).digest()[:CHECKSUM_BYTES]


def check_time(invitation: Invitation, now: float) -> None:
    """Raise `ConfigError` if the invitation has expired at Unix time `now`, allowing for skew."""
    if now > invitation.expires + SKEW_S_MAX:
        raise ConfigError(
            f"the invitation expired on {date(invitation.expires)}, and this machine's clock "
            f"shows {date(now)}",
            "ask the swarm's creator for a new one (`p2pnode invite`)",
            "correct the clock",
            code=ErrorCode.EXPIRED_INVITATION,
        )


def date(seconds: float) -> str:
    """Format Unix seconds as a UTC date and time."""
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%d %H:%M UTC")


def describe_terms(*, expires: float, uses: int) -> str:
    """Return the end of a sentence that says how long an invitation is valid, and for whom."""
    nodes = "1 node" if uses == 1 else f"{uses:,} nodes"
    return f"until {date(expires)}; it admits {nodes} in all, so keep it secret"


def is_invitation(text: str) -> bool:
    """Return True if `text` is meant as an invitation, of any version, and not as a multiaddr."""
    return not text.startswith("/") and INVITATION_START.search(text) is not None
