"""Find multiaddrs and peer ids in pasted text, whatever surrounds or interrupts them.

The text is reduced to its words: the runs of characters that a multiaddr can contain. Quotes,
brackets, commas and line breaks all just separate words, and a line break may also split an address
into several. Unlike an invitation, an address has no checksum, so words are joined only if that
gives a complete address. One that stays incomplete is returned too, for the caller to reject.
"""

from __future__ import annotations

import re
import unicodedata

ADDRESS_KEYS = ("listen", "announce", "join", "via")  # The settings that take multiaddrs.
PIECES_MAX = 12  # A relayed address has 160 characters, and a narrow column has 20.

# Escaped line breaks and terminal colors, whose letters would become parts of words.
_ESCAPES = re.compile(r"\\[nrt]|\x1b\[[\d;]*[A-Za-z]")
_WORD = re.compile(r"[\w./:%-]+")
# Where an address begins inside a word, as after the label in `address:/ip4/…`.
_ADDRESS_START = re.compile(r"(?<=[.:_-])(?=/(?:ip[46]|dns[46]?)/)")
_PUNCTUATION = "./:_-"  # At the end of an address, these belong to the sentence.
_PEER_ID = "12D3KooW[1-9A-HJ-NP-Za-km-z]{44}"
_LOCATION = r"/(?:ip[46]|dns[46]?)/[^/]+/tcp/\d+"
_WITH_PEER = re.compile(rf"{_LOCATION}/p2p/{_PEER_ID}(?:/p2p-circuit/p2p/{_PEER_ID})?")
_WITHOUT_PEER = re.compile(_LOCATION)
_MEANT_AS_ADDRESS = re.compile(r"/(?:ip[46]|dns\w*|p2p)/|/.*/(?:(?:tcp|udp)/\d|p2p/12D3)")


def find_multiaddrs(text: str) -> tuple[str, ...]:
    """Return the multiaddrs in `text`, in order. They are not validated."""
    words = _words(text)
    addresses = []
    start = 0
    while start < len(words):
        pieces = words[start : start + PIECES_MAX]
        num_pieces = _count_pieces(pieces)
        if num_pieces:
            addresses.append(_join(pieces[:num_pieces]))
        start += max(1, num_pieces)
    return tuple(addresses)


def names_peer(address: str) -> bool:
    """Return True if `address` is a complete multiaddr with a peer id."""
    return _WITH_PEER.fullmatch(address) is not None


def find_peer_id(text: str) -> str | None:
    """Return the peer id in `text`, or None unless there is exactly one."""
    ids = re.findall(rf"(?<![^\W_]){_PEER_ID}(?![^\W_])", " ".join(_words(text)))
    return ids[0] if len(set(ids)) == 1 else None


def _words(text: str) -> list[str]:
    # NFKC expands ligatures such as the "fi" in a PDF. Category Cf holds the invisible characters.
    text = unicodedata.normalize("NFKC", _ESCAPES.sub(" ", text))
    visible = "".join(char for char in text if unicodedata.category(char) != "Cf")
    return _WORD.findall(_ADDRESS_START.sub(" ", visible))


def _join(words: list[str]) -> str:
    return "".join(words).rstrip(_PUNCTUATION)


def _count_pieces(words: list[str]) -> int:
    """Return how many of the first words form an address, or 0 if none begins here."""
    if not words[0].startswith("/"):
        return 0
    readings = {count: _join(words[:count]) for count in range(1, len(words) + 1)}
    if with_peer := [count for count, reading in readings.items() if names_peer(reading)]:
        return max(with_peer, key=lambda count: len(readings[count]))
    if not _MEANT_AS_ADDRESS.match(words[0]):
        return 0
    # The shortest reading, because a port would absorb any number that follows it.
    return next((count for count in readings if _WITHOUT_PEER.fullmatch(readings[count])), 1)
