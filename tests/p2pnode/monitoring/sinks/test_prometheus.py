"""The /metrics server, tested over real sockets with malicious clients."""

import http.client
import logging
import re
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from p2pnode.monitoring import web
from p2pnode.monitoring.sinks.prometheus import Prometheus
from p2pnode.status.measurements import NodeInfo
from tests.support.cpu import slowdown
from tests.support.waiting import COME_S, NEVER_S

pytestmark = pytest.mark.realtime

Serve = Callable[[str], int]


@pytest.fixture
def serve(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> Iterator[Serve]:
    caplog.set_level(logging.INFO, "p2pnode")
    with ExitStack() as stack:

        def at(host: str) -> int:
            sink = Prometheus(
                NodeInfo("alice", "12D3KooWAlice", "greenhouse", tmp_path), f"{host}:0"
            )
            stack.callback(sink.close)
            sink.record({"steps": 3})
            return int(re.findall(r":(\d+)/metrics", caplog.text)[-1])

        yield at


def ask(port: int, name: str = "127.0.0.1", accept: str = "*/*") -> tuple[int, str]:
    """Request /metrics under the host `name`, and return the status and text."""
    client = http.client.HTTPConnection("127.0.0.1", port, timeout=COME_S)
    client.request("GET", "/metrics", headers={"Host": name, "Accept": accept})
    answer = client.getresponse()
    text = answer.read().decode()
    client.close()
    return answer.status, text


def test_slow_clients_use_no_thread_and_are_disconnected(
    serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(web, "REQUEST_S_MAX", 0.3)
    port = serve("127.0.0.1")
    threads = threading.active_count()
    with ExitStack() as stack:
        held = [
            stack.enter_context(socket.create_connection(("127.0.0.1", port), COME_S))
            for _ in range(web.CONNECTIONS_MAX)
        ]
        for slow in held[::2]:
            slow.sendall(b"GET /metrics HTTP/1.1\r\nHost: 127.0.0.1\r\nX-Slow: ")
        one_too_many = stack.enter_context(socket.create_connection(("127.0.0.1", port), COME_S))
        assert one_too_many.recv(1) == b""
        assert threading.active_count() == threads
        assert [client.recv(1) for client in held] == [b""] * len(held)
        monkeypatch.setattr(web, "REQUEST_S_MAX", NEVER_S)
        status, text = ask(port)
    assert status == 200
    assert "\np2pnode_steps_total 3.0\n" in text


def test_refuses_unknown_host_names_on_loopback(serve: Serve) -> None:
    port = serve("127.0.0.1")
    for name in ("evil.example", f"evil.example:{port}", ""):
        assert ask(port, name)[0] == 403, name
    for name in ("localhost", f"127.0.0.1:{port}", f"[::1]:{port}"):
        assert ask(port, name)[0] == 200, name
    assert ask(serve("0.0.0.0"), "greenhouse.example")[0] == 200, (
        "elsewhere Prometheus may ask by any name"
    )


def test_a_long_list_of_formats_is_refused_unread(serve: Serve) -> None:
    """`prometheus_client` parses each format that a request accepts: 38,000 of them took 12 to 28
    ms.
    """
    port = serve("127.0.0.1")
    # The length of the header that Prometheus sends.
    offers = (
        "application/openmetrics-text;version=1.0.0;escaping=allow-utf-8;q=0.6," * 6 + "*/*;q=0.1"
    )
    assert ask(port, accept=offers)[1].endswith("# EOF\n"), "the format that was asked for"
    assert ask(port, accept="a/b;q=1," * 1000)[0] == 431


HEAD = b"GET /metrics HTTP/1.1\r\nHost: 127.0.0.1\r\n"


def send_raw(port: int, request: bytes) -> None:
    """Send a request, and wait until the server closes the connection."""
    with socket.create_connection(("127.0.0.1", port), COME_S) as client, suppress(ConnectionError):
        client.sendall(request)
        while client.recv(1 << 16):
            pass


def test_no_malformed_request_writes_to_the_log(
    serve: Serve, caplog: pytest.LogCaptureFixture
) -> None:
    """Regression test: each 50-byte request logged an 800-byte traceback."""
    port = serve("127.0.0.1")
    before = len(caplog.records)
    lines = (
        b"GET http://[::1 HTTP/1.1",
        b"GET //[x]:y HTTP/1.1",
        b"GET /\xff\x00 HTTP/1.1",
        b"GET / HTTP/9.9",
        b"CONNECT : HTTP/1.1",
    )
    chunked = HEAD + b"Transfer-Encoding: chunked\r\n\r\nzz\r\n"
    for request in (
        HEAD + HEAD,
        HEAD + b"Host: b\r\n\r\n",
        HEAD + b"Content-Length: -1\r\n\r\n",
        chunked,
        *(line + b"\r\nHost: 127.0.0.1\r\n\r\n" for line in lines),
    ):
        send_raw(port, request)
    assert [
        record.getMessage() for record in caplog.records[before:] if record.levelno > logging.DEBUG
    ] == []


@pytest.mark.parametrize(
    "request_bytes",
    [
        HEAD + (b"Accept: " + b"a/b;q=1," * 1000 + b"\r\n") * 38 + b"\r\n",
        HEAD + b"a: b\r\n" * 100_000,
        HEAD + b"a: " + b"b" * 1_000_000,
        HEAD + b"Transfer-Encoding: chunked\r\n\r\n" + b"1\r\nx\r\n" * 200_000,
        (HEAD + b"\r\n") * 10_000,
        HEAD.replace(b"metrics", b"x") * 10_000,
    ],
    ids=[
        "what is accepted",
        "headers",
        "a long header",
        "chunks",
        "many requests",
        "many wrong requests",
    ],
)
def test_no_request_costs_more_than_20_ms(serve: Serve, request_bytes: bytes) -> None:
    port = serve("127.0.0.1")
    (server,) = [thread for thread in threading.enumerate() if thread.name == "prometheus"]
    clock = time.pthread_getcpuclockid(server.ident or 0)
    costs = []
    for _ in range(6):  # Use the minimum, to exclude the effect of machine load.
        began = time.clock_gettime(clock)
        send_raw(port, request_bytes)
        costs.append((time.clock_gettime(clock) - began) / slowdown())
    assert min(costs) < 0.02
