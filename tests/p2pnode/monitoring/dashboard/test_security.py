"""Dashboard addresses, tokens and cross-origin requests."""

import pytest

from p2pnode.config.multiaddr import is_loopback
from p2pnode.errors import ErrorCode
from p2pnode.monitoring.dashboard.address import DEFAULT_HOST, DashboardAddress
from p2pnode.monitoring.dashboard.security import check_request
from tests.support.errors import raises

TOKEN = "a token that nobody guesses"
MINE = {"Host": "127.0.0.1:8642"}
KEY = {"Authorization": f"Bearer {TOKEN}"}


@pytest.mark.parametrize(
    ("text", "host", "port", "local"),
    [
        ("8642", DEFAULT_HOST, 8642, True),
        ("127.0.0.1", "127.0.0.1", None, True),
        ("localhost:0", "localhost", 0, True),
        ("0.0.0.0:80", "0.0.0.0", 80, False),
        ("[::1]:80", "::1", 80, True),
        ("::", "::", None, False),
        ("pi.local:8642", "pi.local", 8642, False),
    ],
)
def test_parses_addresses(text: str, host: str, port: int | None, local: bool) -> None:
    address = DashboardAddress.parse(text)
    assert (address.host, address.port, is_loopback(address.host)) == (host, port, local)


@pytest.mark.parametrize("text", ["", ":8642", "127.0.0.1:http", "127.0.0.1:99999"])
def test_rejects_invalid_addresses(text: str) -> None:
    with raises(ErrorCode.INVALID_VALUE, "dashboard"):
        DashboardAddress.parse(text)


def test_loopback_needs_the_token_only_for_actions() -> None:
    assert not check_request("/stream", MINE, DEFAULT_HOST, TOKEN)
    assert check_request("/do", MINE, DEFAULT_HOST, TOKEN)
    assert check_request("/do", MINE | {"Authorization": "Bearer é"}, DEFAULT_HOST, TOKEN)
    assert not check_request("/do", MINE | KEY, DEFAULT_HOST, TOKEN)


def test_remote_clients_need_the_token_to_read() -> None:
    asked = {"Host": "192.0.2.7:8642"}
    assert check_request("/stream", asked, "0.0.0.0", TOKEN)
    assert not check_request("/stream", asked | KEY, "0.0.0.0", TOKEN)


@pytest.mark.parametrize(
    "headers",
    [
        {"Host": "evil.example:8642"},  # a DNS name that was pointed at this machine
        {"Host": ""},
        MINE | {"Origin": "http://evil.example"},
        MINE | {"Origin": "null"},
        MINE | {"Origin": "http://127.0.0.1:9999"},  # another program's page on this machine
        MINE | {"Sec-Fetch-Site": "cross-site"},
        MINE | {"Sec-Fetch-Site": "same-site"},
    ],
)
def test_refuses_cross_origin_requests(headers: dict[str, str]) -> None:
    assert check_request("/stream", headers | KEY, DEFAULT_HOST, TOKEN)


def test_accepts_same_origin_and_forwarded_ports() -> None:
    for host in ("localhost:9000", "127.0.0.1:8642", "[::1]:8642"):
        assert not check_request(
            "/stream",
            {"Host": host, "Origin": f"http://{host}", "Sec-Fetch-Site": "same-origin"},
            DEFAULT_HOST,
            TOKEN,
        )
