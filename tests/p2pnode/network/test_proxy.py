"""The proxy variables, and which destinations use the proxy."""

import traceback

import pytest

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.network.proxy import Route, proxy_from_environment


@pytest.mark.parametrize(
    ("environ", "expected"),
    [
        ({"HTTPS_PROXY": "http://a:3128/"}, ("http", "a", 3128)),
        ({"https_proxy": "a", "HTTPS_PROXY": "b"}, ("http", "a", 80)),
        ({"HTTPS_PROXY": "a:1", "all_proxy": "socks5://b"}, ("http", "a", 1)),
        ({"https_proxy": "", "ALL_PROXY": "SOCKS5H://[fd00::1]"}, ("socks5h", "fd00::1", 1080)),
        ({"http_proxy": "a:1"}, None),
    ],
)
def test_reads_variables_in_order(environ: dict[str, str], expected: object) -> None:
    proxy = proxy_from_environment(environ)
    assert (proxy and (proxy.scheme, proxy.host, proxy.port)) == expected


@pytest.mark.parametrize("written", ["123#a/b@c", "123%23a%2Fb%40c"])
def test_keeps_credentials_out_of_text(written: str) -> None:
    proxy = proxy_from_environment({"https_proxy": f"http://nurse:{written}@gate:8"})
    assert proxy is not None
    assert (proxy.username, proxy.password, proxy.host) == ("nurse", "123#a/b@c", "gate")
    assert not any(secret in f"{proxy} {proxy!r}" for secret in ("nurse", "123"))


@pytest.mark.parametrize(
    "url",
    [
        "https://u:s3cret@a",
        "socks4://u:s3cret@a",
        "http://u:s3cret",
        "u:s3cret@",
        "[s3cret",
        "http://gate nurse s3cret",
        "http://s3cret%40gate:8",
        "http:/gate:8",
        '"http://gate:8"',
        "socks5+tls://gate:8",
        "gate:0",
    ],
)
def test_rejects_invalid_url_without_quoting_it(url: str) -> None:
    with pytest.raises(ConfigError) as raised:
        proxy_from_environment({"ALL_PROXY": url})
    assert (raised.value.code, raised.value.subject) == (ErrorCode.INVALID_VALUE, "ALL_PROXY")
    assert "s3cret" not in "".join(traceback.format_exception(raised.value))


@pytest.mark.parametrize(
    ("bypass", "host", "expected"),
    [
        ("", "203.0.113.7", Route.PROXY_FIRST),
        ("", "example.org", Route.PROXY_FIRST),
        ("", "192.168.1.2", Route.DIRECT_FIRST),
        ("", "100.100.1.2", Route.DIRECT_FIRST),
        ("", "fd00::2", Route.DIRECT_FIRST),
        ("", "node7", Route.DIRECT_FIRST),
        ("", "127.0.0.2", Route.DIRECT_ONLY),
        ("", "::ffff:127.0.0.1", Route.DIRECT_ONLY),
        ("", "169.254.169.254", Route.DIRECT_ONLY),
        ("", "localhost", Route.DIRECT_ONLY),
        ("", "raspberrypi.local", Route.DIRECT_ONLY),
        ("", "a.org\r\nhost: b", Route.DIRECT_ONLY),
        ("*", "45.0.0.1", Route.DIRECT_ONLY),
        ("a.org, 45.0.0.0/16", "45.0.3.1", Route.DIRECT_ONLY),
        ("45.0.0.0/16", "45.1.0.1", Route.PROXY_FIRST),
        ("2001:db8::/32", "2001:db8::7", Route.DIRECT_ONLY),
        ("[2001:db8::7]:443", "2001:db8::7", Route.DIRECT_ONLY),
        ("0.1", "45.0.0.1", Route.PROXY_FIRST),
        (".Example.org", "a.example.ORG.", Route.DIRECT_ONLY),
        ("*.example.org", "a.example.org", Route.DIRECT_ONLY),
        ("example.org", "badexample.org", Route.PROXY_FIRST),
        ("example.org:443", "example.org", Route.DIRECT_ONLY),
        ("example.org:80", "example.org", Route.PROXY_FIRST),
    ],
)
def test_chooses_route(bypass: str, host: str, expected: Route) -> None:
    proxy = proxy_from_environment({"https_proxy": "gate:3128", "NO_PROXY": bypass})
    assert proxy is not None
    assert proxy.route(host, 443) is expected
