"""The `p2pnode dashboard` command, beside a real daemon and without a browser."""

import json
from contextlib import closing
from pathlib import Path
from urllib.parse import urljoin
from urllib.request import urlopen

import pytest

from tests.support.daemons import Daemon
from tests.support.processes import PLAIN, running
from tests.support.waiting import COME_S


@pytest.mark.smoke
def test_serves_the_page_and_streams_a_running_node(tmp_path: Path) -> None:
    with closing(Daemon(tmp_path / "node", trainer=PLAIN)) as daemon:
        daemon.wait_ready()
        peer_id = daemon.status()["peer_id"]
        flags = ("--listen", "127.0.0.1:0", "--json")
        with running("dashboard", "--data-dir", daemon.directory, *flags) as dashboard:
            assert dashboard.stdout is not None
            url = json.loads(dashboard.stdout.readline())["url"]
            with urlopen(url, timeout=COME_S) as page:
                assert page.headers.get_content_type() == "text/html"
            with urlopen(urljoin(url, "/stream"), timeout=COME_S) as stream:
                assert any(peer_id in line.decode() for line in stream)

            dashboard.terminate()
            assert dashboard.wait(COME_S) == 0


@pytest.mark.realtime
def test_a_daemons_dashboard_shows_it_and_does_not_outlive_it(tmp_path: Path) -> None:
    flags = ("--data-dir", tmp_path, "--listen", "/ip4/127.0.0.1/tcp/0", "--json")
    settings = ("--set", "mdns=false", "--set", "upnp=false")
    with running("run", *flags, *settings, "--dashboard", "127.0.0.1:0") as daemon:
        assert daemon.stdout is not None
        assert daemon.stderr is not None
        peer_id = json.loads(daemon.stdout.readline())["peer_id"]
        url = next(line.split()[-1] for line in daemon.stderr if "watch it at" in line)
        with urlopen(urljoin(url, "/stream"), timeout=COME_S) as stream:
            assert any(peer_id in line.decode() for line in stream)
            daemon.kill()
            stream.read()  # This ends with the dashboard.
