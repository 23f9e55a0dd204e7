"""The released files and other platforms, as far as a test here can tell. `.ci/release` builds and runs the wheel itself."""

from __future__ import annotations

import importlib.util
import re
import socket
import subprocess
import sys
import tomllib
from pathlib import Path
from types import ModuleType

import pytest

from p2pnode.cli.status_view import screen
from p2pnode.network.libp2p.services import upnp
from p2pnode.storage.directory import socket_address
from tests.project.house_rules import ROOT
from tests.support.processes import environment


@pytest.fixture(scope="module")
def bundling() -> ModuleType:
    spec = importlib.util.spec_from_file_location("bundling", ROOT / "deploy/bundle/bundling.py")
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def test_only_the_bundled_packages_leave_the_metadata(bundling: ModuleType) -> None:
    text = (ROOT / "pyproject.toml").read_text("utf-8")
    ours = tomllib.loads(text)
    released = tomllib.loads(bundling.released_project(text))
    gone = set(ours["project"].pop("dependencies")) - set(released["project"].pop("dependencies"))
    assert gone == {"libp2p==0.8.1", "multiaddr>=0.2"}
    assert released["project"] == ours["project"]
    assert released["build-system"] == {"requires": ["hatchling>=1.27"], "build-backend": "hatchling.build"}


def test_every_link_of_the_packages_page_is_absolute_and_leads_to_a_file(bundling: ModuleType) -> None:
    page = bundling.with_absolute_links((ROOT / "README.md").read_text("utf-8"), "https://host/name")
    links = re.findall(r"]\(([^)#]+)", page)
    assert all(link.startswith("https://") for link in links)
    assert "https://host/name/raw/main/docs/images/dashboard.png" in links
    ours = [found[1] for link in links if (found := re.fullmatch("https://host/name/(?:raw|blob)/main/(.*)", link))]
    assert [name for name in ours if not (ROOT / name).exists()] == []


def test_a_long_socket_path_works_without_proc(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = tmp_path / ("long" * 40)
    folder.mkdir()
    monkeypatch.setattr(sys, "platform", "darwin")
    with socket.socket(socket.AF_UNIX) as server, socket.socket(socket.AF_UNIX) as client:
        with socket_address(folder, "s.sock") as address:
            server.bind(address)
        server.listen()
        with socket_address(folder, "s.sock") as address:
            client.connect(address)
    assert not address.startswith("/proc")
    assert (folder / "s.sock").is_socket()


def test_without_miniupnpc_the_status_says_that_the_router_was_not_asked(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(upnp, "find_spec", lambda name: None)
    mapping = upnp.PortMapping(4001, lambda address: None)
    mapping.start()
    mapping.stop()
    assert "the router wasn't asked" in "".join(screen({"state": "running", "nat": {"upnp": mapping.status()}}, Path()))


@pytest.mark.parametrize(
    "use", ["from p2pnode.cli.main import main; ON_WINDOWS; main()", "import p2pnode; ON_WINDOWS; p2pnode.join"]
)
def test_windows_is_sent_to_wsl(use: str) -> None:
    code = "import sys; sys.modules.update(fcntl=None, resource=None); " + use.replace("ON_WINDOWS", "sys.platform = 'win32'")
    done = subprocess.run([sys.executable, "-c", code], env=environment(), capture_output=True, text=True, check=False)
    assert done.returncode
    assert "WSL 2" in done.stderr.splitlines()[-1]
