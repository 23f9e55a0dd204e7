"""Invitations round-trip, detect any damage, and never reveal their secret."""

import string
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import base58
import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pnode.config import invitation
from p2pnode.config.config import Config
from p2pnode.config.invitation import (
    CHARACTERS_MAX,
    CHARACTERS_MIN,
    FILE_BYTES_MAX,
    PREFIX,
    Invitation,
    check_time,
    decode,
    encode,
    is_invitation,
    read_join,
)
from p2pnode.errors import ConfigError, ErrorCode, redact
from p2pnode.protocols.wire.identity import Identity, peer_text
from p2pnode.protocols.wire.members import SKEW_S_MAX, USES_MAX
from p2pnode.protocols.wire.messages import Contact
from tests.support import letters
from tests.support.errors import raises
from tests.support.invitations import ONE, PEER, UNSIGNED, broken

RELAY_ID = "12D3KooWPjceQrSwdWXPyLLeABRXmuqt69Rg3sBYbU1Nft9HyQ6X"
RELAY = f"/ip4/198.51.100.9/tcp/4001/p2p/{RELAY_ID}/p2p-circuit"
ADDRESSES = [
    "/ip4/192.0.2.7/tcp/4001",
    "/ip6/2001:db8::1/tcp/4001",
    "/dns4/node.example.org/tcp/443",
    RELAY,
    "/memory/3",
]
ALPHABET = "".join(sorted(set(string.ascii_letters + string.digits) - set("0OIl")))

names = st.text(letters.VISIBLE, min_size=1, max_size=16)
invitations = st.builds(
    Invitation,
    swarm=names,
    swarm_id=st.binary(min_size=8, max_size=8),
    peer=st.binary(min_size=32, max_size=32).map(lambda key: Identity(key).peer),
    addresses=st.lists(st.sampled_from(ADDRESSES), max_size=3).map(tuple),
    expires=st.integers(0, 2**32 - 1),
    seed=st.binary(min_size=16, max_size=16),
    secret=st.binary(min_size=16, max_size=16),
    uses=st.integers(1, USES_MAX),
    signature=st.binary(min_size=64, max_size=64),
)


SEPARATORS = [
    "\n",
    "\r\n",
    "\n    ",
    "\n> ",
    "\n>> ",
    "\u00ad\n",
    "-\n",
    "\\\n",
    "=\n",
    "\u200b",
    "\u2060",
    "\u00a0",
    " ",
    "\n│ ",
    '" "',
]
AROUND = [
    *(
        "“{}”",
        "„{}“",
        "«{}»",
        "「{}」",
        "'{}'",
        "`{}`",
        "**{}**",
        "<{}>",
        "({})",
        "[{}]",
        "_{}_",
        "{}.",
        "{},",
        "{}…",
        "{}!",
        "\ufeff{}",
    ),
    *(
        "Here is the invitation: {}",
        "{} See you there, Bob",
        "p2pnode run --name bob --join {} --json",
        "https://example.org/#{}",
    ),
    'join=["{}"]',
    "p2pnode 1.2 says: {}",
    "@{}",
    "/{}/",
    "{} (it lasts for 7 days)",
]


changes = st.one_of(
    st.builds(
        lambda width, separator: lambda text: broken(text, width, separator),
        st.integers(1, 100),
        st.sampled_from(SEPARATORS),
    ),
    st.sampled_from(AROUND).map(lambda around: lambda text: around.replace("{}", text)),
    st.just(str.capitalize).map(lambda _: lambda text: text[0].upper() + text[1:]),
)


def forged(body: bytes) -> str:
    """Return a forged invitation with a valid checksum."""
    return PREFIX + base58.b58encode(body + invitation._checksum(body)).decode()


@given(invitations)
def test_round_trips(invitation: Invitation) -> None:
    text = encode(invitation)
    assert len(text) <= CHARACTERS_MAX
    assert is_invitation(text)
    assert decode(f" {text}\n") == invitation


@given(invitations, st.lists(changes, max_size=4))
def test_finds_invitation_however_it_was_pasted(
    invitation: Invitation, done: list[Callable[[str], str]]
) -> None:
    text = pasted = encode(invitation)
    for change in done:
        pasted = change(pasted)
    assert is_invitation(pasted) or pasted.startswith("/")
    assert read_join(pasted) == (text,)
    assert decode(pasted) == invitation


@pytest.mark.parametrize(
    "pasted",
    [
        r"{0}\n{1}\r\n{2}\n",
        "{0}%0A{1}%0D%0A{2}",
        "{0}=E2=80=8B{1}=\n{2}=20",
        "\x1b[32m{0}\x1b[0m\n\x1b[32m{1}{2}\x1b[0m",
        "{0}{1}{2}Thanks",
        "{0}{1}{2}{0}{1}{2}",
        "{0}{1}\n\n> {0}{1}{2}",
    ],
)
def test_ignores_escapes_between_fragments(pasted: str) -> None:
    text = encode(ONE)
    assert read_join(pasted.format(text[:50], text[50:100], text[100:])) == (text,)


def test_rejects_words_between_fragments() -> None:
    text = encode(ONE)
    with pytest.raises(ConfigError) as caught:
        Config(join=(f"jd> {text[:50]}\njd> {text[50:]}",))
    assert caught.value.code is ErrorCode.INVALID_INVITATION


def test_expands_pdf_ligatures() -> None:
    texts = (encode(replace(ONE, seed=number.to_bytes(16, "big"))) for number in range(10_000))
    text = next(text for text in texts if "ff" in text and "fi" in text)
    assert read_join(text.replace("ff", "\ufb00").replace("fi", "\ufb01")) == (text,)


def test_finds_all_invitations_in_a_text() -> None:
    first = encode(ONE)
    second = encode(replace(ONE, seed=b"another one key!"))
    assert read_join(
        f"New: {broken(second, 60, chr(10))}\n> Old: {first}\n> damaged: {first[:-1]}"
    ) == (second, first)


@pytest.mark.quality
@given(invitations, st.data())
def test_detects_any_lost_or_changed_character(invitation: Invitation, data: st.DataObject) -> None:
    text = encode(invitation)
    at = data.draw(st.integers(len(PREFIX), len(text) - 1))
    other = data.draw(st.sampled_from(sorted(set(string.printable) - {text[at]})))
    change = data.draw(changes)
    for damaged in (
        text[:at] + other + text[at + 1 :],
        text[:at] + text[at + 1 :],
        text[: at + 1] if text[at + 1 :] else text[:at],
    ):
        pasted = change(damaged)
        with pytest.raises(ConfigError) as caught:
            Config(join=(pasted,))
        assert PREFIX in str(caught.value)
        assert pasted[0] in "/@" or caught.value.code is ErrorCode.INVALID_INVITATION
        shown = str(caught.value).replace(PREFIX, "")
        assert not [
            start for start in range(len(PREFIX), len(text) - 6) if text[start : start + 6] in shown
        ]


@pytest.mark.parametrize("part", [slice(1, None), slice(60, None), slice(9, 70)])
def test_error_does_not_quote_fragment_without_prefix(part: slice) -> None:
    text = encode(ONE)[part]
    for wrong in ({"join": (text,)}, {"join": [text, 5]}, {"join": {text: 1}}):
        with pytest.raises(ConfigError) as caught:
            Config(**wrong)
        assert text[9:15] not in str(caught.value)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "latin-1"])
def test_reads_invitation_from_file(tmp_path: Path, encoding: str) -> None:
    file = tmp_path / "invitation.txt"
    address = f"/ip4/192.0.2.7/tcp/4001/p2p/{peer_text(PEER)}"
    for text, found in (
        (encode(ONE), encode(ONE)),
        (f"Für Zoë:\r\n{broken(encode(ONE), 70, chr(10))}", encode(ONE)),
        (address, address),
    ):
        file.write_bytes(f"{text}\r\n".encode(encoding))
        assert read_join(f"@{file}") == (found,)
        assert Config(join=(f"@{file}",)).join == (found,)


def test_rejects_unusable_invitation_file(tmp_path: Path) -> None:
    (tmp_path / "empty").write_bytes(b"\xff\xfe\r\0\n\0")
    (tmp_path / "film").write_bytes(bytes(FILE_BYTES_MAX + 1))
    (tmp_path / "cut").write_text(encode(ONE)[:-9])
    for name, reason in {
        "missing": "No such file",
        "": "Is a directory",
        "nul\0": "null byte",
        "empty": "is empty",
        "film": "too large",
    }.items():
        with raises(ErrorCode.UNREADABLE_FILE, "join") as caught:
            Config(join=(f"@{tmp_path / name}",))
        assert reason in str(caught.value)
    with raises(ErrorCode.INVALID_INVITATION):
        Config(join=(f"@{tmp_path / 'cut'}",))


def test_typical_invitation_is_short() -> None:
    assert 200 < len(encode(ONE)) <= 248
    assert set(encode(ONE).removeprefix(PREFIX)) <= set(ALPHABET)
    assert (
        len(encode(Invitation("x", bytes(8), bytes(32), (), 0, **UNSIGNED)).removeprefix(PREFIX))
        >= CHARACTERS_MIN
    )


def test_relay_and_three_members_fit_and_each_member_is_dialed_through_the_relay() -> None:
    relay = f"/ip4/45.0.0.1/tcp/443/p2p/{peer_text(Identity(bytes(32)).peer)}"
    peers = [Identity(bytes([number]) * 32).peer for number in range(1, 6)]
    members = tuple(Contact(peer, ("/ip4/192.168.1.2/tcp/4001",)) for peer in peers)
    full = replace(ONE, relays=(relay,), members=members, has_vpn_address=True)
    decoded = decode(encode(full))
    assert decoded == replace(full, members=members[:3])
    for peer in (PEER, *peers[:3]):
        assert f"{relay}/p2p-circuit/p2p/{peer_text(peer)}" in decoded.join

    for length in range(1, 65):
        crowded = replace(full, swarm="x" * length, addresses=(RELAY, *ONE.addresses * 5))
        assert decode(encode(crowded)).relays == (relay,)

    with raises(ErrorCode.INVALID_INVITATION):
        decode(encode(replace(ONE, relays=("/ip4/45.0.0.1/tcp/443",))))


def test_omits_addresses_that_do_not_fit() -> None:
    many = replace(ONE, swarm="x" * 64, addresses=(RELAY,) * 9)
    assert 1 <= len(decode(encode(many)).addresses) <= 6
    assert len(encode(many)) <= CHARACTERS_MAX
    with raises(ErrorCode.INVALID_VALUE, "swarm") as caught:
        encode(replace(ONE, swarm="x" * 65))
    assert "65 bytes" in str(caught.value)


@pytest.mark.parametrize(
    ("text", "code"),
    [
        ("", ErrorCode.INVALID_INVITATION),
        ("/ip4/192.0.2.7/tcp/4001", ErrorCode.INVALID_INVITATION),
        ("p2pnode2" + encode(ONE)[8:], ErrorCode.NEWER_VERSION),
        ("p2pnode1", ErrorCode.INVALID_INVITATION),
        (encode(ONE)[:-1], ErrorCode.INVALID_INVITATION),
        (encode(ONE).upper(), ErrorCode.INVALID_INVITATION),
        (PREFIX + "z" * CHARACTERS_MAX, ErrorCode.INVALID_INVITATION),
        (forged(b"\x02whatever is new".ljust(60)), ErrorCode.NEWER_VERSION),
        (forged(b"\x01".ljust(60)), ErrorCode.INVALID_INVITATION),
        (forged(b"\x01" * 60), ErrorCode.INVALID_INVITATION),
    ],
)
def test_reports_each_kind_of_damage(text: str, code: ErrorCode) -> None:
    with raises(code) as caught:
        decode(text)
    assert "\n" not in caught.value.headline


@given(st.binary(max_size=300))
def test_forged_body_decodes_or_raises_config_error(body: bytes) -> None:
    for start in (b"", b"\x01\x01", b"\x01\x00" + bytes(12) + b"\x01x" + PEER + b"\x01"):
        try:
            found = decode(forged(start + body))
        except ConfigError:
            continue
        assert decode(encode(found)) == found


def test_expires_after_clock_skew_allowance() -> None:
    check_time(ONE, ONE.expires)
    check_time(ONE, ONE.expires + SKEW_S_MAX)
    with raises(ErrorCode.EXPIRED_INVITATION) as caught:
        check_time(ONE, ONE.expires + SKEW_S_MAX + 1)
    assert "2027-01-15 08:00 UTC" in str(caught.value)


def test_join_addresses_end_in_peer_id() -> None:
    assert ONE.join == (f"/ip4/192.0.2.7/tcp/4001/p2p/{peer_text(PEER)}",)


def test_the_secret_is_never_shown() -> None:
    for shown in (repr(ONE), str(ONE), f"{ONE}", repr([ONE])):
        assert "sixteen" not in shown
    text = encode(ONE)
    assert redact(f"--join {text}, and '{text[:50]}0{text}'") == "--join p2pnode1…, and 'p2pnode1…'"
    assert redact("p2pnode1 is a prefix; p2pnode runs") == "p2pnode1 is a prefix; p2pnode runs"
    for width in (12, 20, 70):
        assert redact(f"name is '{broken(text, width, chr(10))}'") == "name is 'p2pnode1…"
    # As a phone or a document changes it.
    for prefix in ("p2pnode 1", "P2P node 1", "p2p-node1", "p2pnode-1"):
        assert (
            redact(f"no command '{prefix}{text.removeprefix(PREFIX)}'.")
            == f"no command '{prefix}…'."
        )
    for harmless in (
        f"p2pnode 1.2 of {peer_text(PEER)}",
        f"/srv/p2pnode-1/{peer_text(PEER)}: Permission denied",
    ):
        assert redact(harmless) == harmless


def test_invitation_without_a_secret_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr("p2pnode.config.invitation._HAS_SECRET", 0)
        text = encode(ONE)
    with raises(ErrorCode.INVALID_INVITATION):
        decode(text)
