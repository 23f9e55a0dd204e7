"""Invitations: one short string with a swarm's id, a secret, its maker's addresses, and an expiry
time.

Owns the string, how it is found in pasted text, and the error for an invalid one. Must never show
the secret: not in a repr, not in an error message. The keyring checks secrets
(`access/keyring.py`); `errors.redact` removes invitations from any text that others may see.

The string is `p2pnode1` and the base58 of: version (1 byte), flags (1), what members exchange (2),
expiry (4, Unix seconds), swarm id (8), the swarm's name, the maker's peer id (32), binary
multiaddrs, and a checksum (4, of SHA-256). If flag 1 is set, the seed of the invitation's own key
(16), its secret (16), number of uses (2) and signature (64) come before the name. Texts and
multiaddrs follow one byte of length. `p2pnode peers allow` prints a string without a secret: it has
only the addresses, and the new member is let in by its peer id.

Mail, chats, PDFs and terminals wrap the string, quote it, and put words around and into it, but
lose none of it. So `pasted` tries several readings of the letters and digits behind `p2pnode1`, and
the checksum tells which of them is an invitation.

Idea: Bitcoin's base58check; Magic Wormhole's codes, which people can paste.
"""

from __future__ import annotations

import hashlib
import io
import os
import re
import struct
import unicodedata
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from datetime import UTC, datetime
from itertools import compress, product

import base58

from p2pnode.config.swarm_mode import MODELS_MODE, SwarmMode
from p2pnode.errors import INVITATION_START, ConfigError
from p2pnode.protocols.wire.identity import KEY_BYTES, SIGNATURE_BYTES, PeerId, peer_text
from p2pnode.protocols.wire.members import SKEW_S_MAX, SWARM_ID_BYTES, Invite, invitation_key

PREFIX = "p2pnode1"
VERSION = 1
# After the prefix: without a secret and addresses, for a swarm whose name has one letter.
CHARACTERS_MIN = 73
# base58 takes the square of the length; a name of 64 bytes and 6 addresses need less.
CHARACTERS_MAX = 512
NAME_BYTES_MAX = 64  # of a swarm's name
ADDRESSES_MAX = 6  # of the maker: one public, one at home, relays
# Of one address, in binary: a relay's with IPv6 has 59, one with a long DNS name more.
ADDRESS_BYTES_MAX = 96
BINARY_BYTES_MAX = 366  # the most that fit into CHARACTERS_MAX (base58: 1.366 characters a byte)
EXCHANGE_BYTES = 2
EXPIRY_BYTES = 4
USES_BYTES = 2
# Identities that an invitation admits by default, with those whom they invite: a team (guess).
USES = 20
SECRET_BYTES = SEED_BYTES = 16
CHECKSUM_BYTES = 4
# Of an invitation by default: long enough for a mail to be read, short for a secret.
LIFE_S = 7 * 24 * 3600
LIFE_S_MAX = 366 * 24 * 3600
WORDS_MAX = 10  # of which some may not belong to an invitation: 1,024 choices take 30 ms
FILE_BYTES_MAX = 1 << 16  # of a file that an invitation is read from: a long mail
_HAS_SECRET = 1
# Version, flags, exchange, expiry, swarm id.
_HEAD = struct.Struct(f">BB{EXCHANGE_BYTES}sI{SWARM_ID_BYTES}s")
# Seed, secret, uses, signature.
_SECRET_PART = struct.Struct(f">{SEED_BYTES}s{SECRET_BYTES}sH{SIGNATURE_BYTES}s")
_NEWER = "the invitation was made by a newer p2pnode; install that version"
# Line ends and colors, as programs write them.
_ESCAPES = re.compile(r"\\[nrt]|[%=][0-9A-F]{2}|\x1b\[[\d;]*[A-Za-z]")


@dataclass(frozen=True, slots=True)
class Invitation:
    """Content of the string.

    `addresses`: multiaddrs of `peer`, its maker, without their /p2p/ end. `expires`: Unix seconds.

    `uses`: number of identities that it admits. `signature`: its maker's, over the public part
    (`invite`). `seed`: of the invitation's own key, by which a newcomer proves that it has it.
    `secret`: follows from the swarm's keys, so a ban ends it.
    """

    swarm: str
    swarm_id: bytes
    peer: PeerId
    addresses: tuple[str, ...]
    expires: int
    seed: bytes = field(default=b"", repr=False)
    secret: bytes = field(default=b"", repr=False)
    uses: int = 0
    signature: bytes = field(default=b"", repr=False)
    swarm_mode: SwarmMode = MODELS_MODE

    @property
    def invite(self) -> Invite:
        """Public part, which all members may see."""
        return Invite(
            self.peer, invitation_key(self.seed).peer, self.uses, self.expires, self.signature
        )

    @property
    def join(self) -> tuple[str, ...]:
        """Addresses to dial: multiaddrs that end in /p2p/<peer>."""
        return tuple(f"{address}/p2p/{peer_text(self.peer)}" for address in self.addresses)


def encode(invitation: Invitation) -> str:
    """Return the string; addresses that don't fit are left out, the last ones first.

    Raises ConfigError for a long name.
    """
    name = invitation.swarm.encode()
    if len(name) > NAME_BYTES_MAX:
        raise ConfigError(
            f"the swarm's name has {len(name)} bytes; an invitation takes {NAME_BYTES_MAX}: "
            "choose a shorter one"
        )
    flags = _HAS_SECRET if invitation.secret else 0
    head = _HEAD.pack(
        VERSION, flags, invitation.swarm_mode.encode(), invitation.expires, invitation.swarm_id
    )
    if invitation.secret:
        head += _SECRET_PART.pack(
            invitation.seed, invitation.secret, invitation.uses, invitation.signature
        )
    head += bytes([len(name)]) + name + invitation.peer
    body = head + _addresses(
        invitation.addresses, BINARY_BYTES_MAX - len(head) - 1 - CHECKSUM_BYTES
    )
    return PREFIX + base58.b58encode(body + _checksum(body)).decode("ascii")


def _addresses(texts: Iterable[str], room: int) -> bytes:
    from p2pnode.config.multiaddr import packed

    taken: list[bytes] = []
    for data in map(packed, texts):
        if len(taken) < ADDRESSES_MAX and len(data) <= ADDRESS_BYTES_MAX and 1 + len(data) <= room:
            taken.append(bytes([len(data)]) + data)
            room -= 1 + len(data)
    return bytes([len(taken)]) + b"".join(taken)


def read_join(text: str) -> tuple[str, ...]:
    """Return the invitations in a value of `join`, else the text itself.

    `@FILE` stands for the text of that file.

    Raises ConfigError when the file can't be read.
    """
    if (found := pasted(text)) or not text.startswith("@"):
        return found or (text,)
    name = os.path.expanduser(text[1:])  # a shell doesn't expand a ~ behind an @
    if PREFIX in name:  # the rest of an invitation, which must not be shown
        raise ConfigError(
            f"join has a damaged invitation behind an @; paste it again, from {PREFIX} on"
        )
    try:
        with open(name, "rb") as file:
            data = file.read(FILE_BYTES_MAX + 1)
    except (OSError, ValueError) as error:
        reason = error.strerror if isinstance(error, OSError) else error
        raise ConfigError(
            f"join can't read '{name}' ({reason}); name the file that the invitation is in"
        ) from None
    if len(data) > FILE_BYTES_MAX:
        raise ConfigError(
            f"join can't use '{name}', which is too large; name the file that the invitation is in"
        )
    if not (told := plain_text(data)):
        raise ConfigError(
            f"join can't use '{name}', which is empty; write the invitation there (`p2pnode "
            "invite`)"
        )
    return pasted(told) or (told,)


def plain_text(data: bytes) -> str:
    """Return the text of a file or a pipe.

    Of UTF-16, which PowerShell writes, it keeps the ASCII characters.
    """
    return data.replace(b"\0", b"").decode("utf-8-sig", "ignore").strip()


def pasted(text: str) -> tuple[str, ...]:
    """Return the whole invitations in `text`, as they were printed."""
    # PDFs have a letter for "fi".
    _, *parts = INVITATION_START.split(_ESCAPES.sub(" ", unicodedata.normalize("NFKC", text)))
    found = dict[str, None]()
    for version, rest in zip(parts[::2], parts[1::2], strict=True):
        if version == PREFIX[-1] and (whole := next(filter(_body, _readings(rest)), None)):
            found[PREFIX + whole] = None
    return tuple(found)


def _readings(text: str) -> Iterator[str]:
    """Yield candidates for an invitation without its prefix: the first letters and digits of
    `text`, then some of its words.
    """
    words = re.findall("[0-9A-Za-z]+", text)
    joined = "".join(words)[:CHARACTERS_MAX]
    yield from (joined[:end] for end in range(len(joined), CHARACTERS_MIN - 1, -1))
    # Which base58 lacks.
    words = [word for word in words if not re.search("[0OIl]", word)][:WORDS_MAX]
    choices = (
        "".join(compress(words, chosen)) for chosen in product((True, False), repeat=len(words))
    )
    yield from (choice for choice in choices if len(choice) >= CHARACTERS_MIN)


def _body(characters: str) -> bytes | None:
    """Return the bytes of an invitation without its prefix and checksum, or None when the checksum
    is wrong.
    """
    try:
        data = base58.b58decode(characters)
    except ValueError:
        return None
    body = data[:-CHECKSUM_BYTES]
    checksum = data[-CHECKSUM_BYTES:]
    return body if body and checksum == _checksum(body) else None


def decode(text: str) -> Invitation:
    """Return the first invitation in `text`, expired or not.

    Raises ConfigError, one sentence, without any of the string.
    """
    body = _body(next(iter(pasted(text)), "").removeprefix(PREFIX))
    versions = INVITATION_START.findall(text)
    if body is None and not versions:
        raise ConfigError(
            f"that is not an invitation; one begins with {PREFIX}, as `p2pnode invite` prints it"
        )
    if body is None and PREFIX[-1] in versions:
        raise ConfigError(
            "the invitation is damaged: its end is missing, or a character is wrong; paste it "
            f"again, from {PREFIX} to its last character"
        )
    if body is None or body[0] != VERSION:
        raise ConfigError(_NEWER)
    try:
        return _read(body)
    except (IndexError, ValueError):  # made by a program that computes checksums
        raise ConfigError(
            "the invitation makes no sense; ask for a new one (`p2pnode invite`)"
        ) from None


def _read(body: bytes) -> Invitation:
    from p2pnode.config.multiaddr import unpacked

    rest = io.BytesIO(body)

    def take(count: int) -> bytes:
        if len(part := rest.read(count)) < count:
            raise ValueError("too short")
        return part

    _, flags, swarm_mode, expires, swarm_id = _HEAD.unpack(take(_HEAD.size))
    seed = b""
    secret = b""
    uses = 0
    signature = b""
    if flags & _HAS_SECRET:
        seed, secret, uses, signature = _SECRET_PART.unpack(take(_SECRET_PART.size))
    swarm = take(take(1)[0]).decode()
    peer = PeerId(take(KEY_BYTES))
    addresses = tuple(unpacked(take(take(1)[0])) for _ in range(take(1)[0]))
    if (
        rest.read()
        or not swarm.isprintable()
        or not 0 < len(swarm.encode()) <= NAME_BYTES_MAX
        or len(addresses) > ADDRESSES_MAX
    ):
        raise ValueError("out of bounds")
    return Invitation(
        swarm,
        swarm_id,
        peer,
        addresses,
        expires,
        seed,
        secret,
        uses,
        signature,
        SwarmMode.decode(swarm_mode),
    )


def _checksum(body: bytes) -> bytes:
    return hashlib.sha256(b"p2pnode invitation" + body).digest()[:CHECKSUM_BYTES]


def check_time(invitation: Invitation, now: float) -> None:
    """Raise ConfigError when the invitation has expired at `now` (Unix seconds), by more than
    clocks may differ.
    """
    if invitation.secret and now > invitation.expires + SKEW_S_MAX:
        raise ConfigError(
            f"the invitation expired on {date(invitation.expires)}, and the clock here says "
            f"{date(now)}; if that is right, ask for a new one (`p2pnode invite`), else set the "
            "clock"
        )


def date(seconds: float) -> str:
    """Return Unix seconds as a date for people."""
    return datetime.fromtimestamp(seconds, UTC).strftime("%Y-%m-%d %H:%M UTC")


def is_invitation(text: str) -> bool:
    """Return True if `text` is meant as an invitation, of any version, and not as a multiaddr."""
    return not text.startswith("/") and INVITATION_START.search(text) is not None
