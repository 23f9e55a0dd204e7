"""Tests of the build backend and of platform support. `.ci/release` tests the wheel itself."""

import importlib.util
import json
import re
import shutil
import socket
import subprocess
import sys
import tomllib
from pathlib import Path
from types import ModuleType

import pytest

from p2pnode.network.libp2p.services import upnp
from p2pnode.status.alert_rules import derive_alerts
from p2pnode.status.alerts import AlertCode
from p2pnode.status.network import NatStatus
from p2pnode.status.node import NodeState, NodeStatus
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


def test_pip_inherits_user_settings_but_no_frontend_state(
    bundling: ModuleType,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capfd: pytest.CaptureFixture[str],
) -> None:
    user_settings = {
        "PIP_INDEX_URL": "https://index.example/simple",
        "PIP_CONFIG_FILE": "pip.conf",
        "PIP_CERT": "ca.pem",
        "SSL_CERT_FILE": "ca.pem",
        "HTTPS_PROXY": "http://proxy.example",
    }
    frontend_state = {
        "_PYPROJECT_HOOKS_BUILD_BACKEND": "bundling",
        "_PYPROJECT_HOOKS_BACKEND_PATH": "deploy/bundle",
        "_PYPROJECT_HOOKS_BACKEND_PATH_JSON": '["deploy/bundle"]',
        "PEP517_BACKEND_PATH": "deploy/bundle",
        "PIP_BUILD_TRACKER": "tracker",
        "PYTHONPATH": str(tmp_path),
        "PYTHONNOUSERSITE": "1",
    }
    for name, value in (user_settings | frontend_state).items():
        monkeypatch.setenv(name, value)
    # Like the pip of an isolated build, this fake is importable only through the frontend's path.
    fake_pip = tmp_path / "pip"
    fake_pip.mkdir()
    (fake_pip / "__init__.py").touch()
    (fake_pip / "__main__.py").write_text("import json, os; print(json.dumps(dict(os.environ)))")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "pip", raising=False)

    bundling.run_pip("--version")

    inherited = json.loads(capfd.readouterr().out)
    assert {name: inherited.get(name) for name in user_settings} == user_settings
    assert frontend_state.keys() & inherited.keys() == set()


def test_each_bundled_package_has_a_hash_and_the_version_that_is_tested(
    bundling: ModuleType,
) -> None:
    requirements = bundling.REQUIREMENTS.read_text("utf-8")
    pins = re.findall(r"^(\S+) \\\n +--hash=sha256:", requirements, re.MULTILINE)
    assert {pin.partition("==")[0] for pin in pins} == bundling.BUNDLED.keys()
    assert set(pins) <= set((ROOT / "constraints.txt").read_text("utf-8").split())


def test_the_build_fails_if_a_patch_no_longer_applies(bundling: ModuleType, tmp_path: Path) -> None:
    missing, *present = bundling.PATCHES
    (tmp_path / "module.py").write_text("\n".join(present))
    with pytest.raises(ValueError, match=re.escape(missing)):
        bundling.apply_patches(tmp_path)


def test_only_listed_modules_of_the_bundle_are_stubs() -> None:
    stub = importlib.import_module("p2pnode._bundled.libp2p.transport.quic.transport")
    with pytest.raises(TypeError, match="not included"):
        stub.QUICTransport()
    for name in ("libp2p.transport.quicker", "libp2p.no_such_module", "no_such_package"):
        with pytest.raises(ModuleNotFoundError):
            importlib.import_module(f"p2pnode._bundled.{name}")


def test_the_sdist_needs_only_hatchling(bundling: ModuleType) -> None:
    pyproject = (ROOT / "pyproject.toml").read_text("utf-8")
    original = tomllib.loads(pyproject)
    released = tomllib.loads(bundling.release_pyproject(pyproject))

    assert released["project"] == original["project"]
    assert released["build-system"] == {
        "requires": ["hatchling>=1.27"],
        "build-backend": "hatchling.build",
    }


def test_release_readme_has_absolute_links_to_existing_files(bundling: ModuleType) -> None:
    readme = (ROOT / "README.md").read_text("utf-8")
    released = bundling.with_absolute_links(readme, "https://host/name")
    links = re.findall(r"]\(([^)#]+)", released)
    paths = re.findall(r"]\(https://host/name/(?:raw|blob)/main/([^)#]+)", released)

    assert all(link.startswith("https://") for link in links)
    assert "https://host/name/raw/main/docs/images/dashboard.png" in links
    assert [path for path in paths if not (ROOT / path).exists()] == []


@pytest.mark.realtime
def test_long_socket_path_works_without_procfs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory = tmp_path / ("long" * 40)
    directory.mkdir()
    monkeypatch.setattr(sys, "platform", "darwin")
    with socket.socket(socket.AF_UNIX) as server, socket.socket(socket.AF_UNIX) as client:
        with socket_address(directory, "s.sock") as address:
            server.bind(address)
        server.listen()
        with socket_address(directory, "s.sock") as address:
            client.connect(address)
    assert not address.startswith("/proc")
    assert (directory / "s.sock").is_socket()


def test_status_reports_missing_miniupnpc(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(upnp, "find_spec", lambda name: None)
    mapping = upnp.PortMapping(4001, lambda address: None)
    mapping.start()
    mapping.stop()
    nat = NatStatus(upnp=mapping.status())
    [alert] = derive_alerts(NodeStatus(state=NodeState.RUNNING, peer_id="12D3KooWalice", nat=nat))
    assert alert.code is AlertCode.UPNP_FAILED
    assert "p2pnode[upnp]" in alert.hints[0]


@pytest.mark.parametrize(
    ("imports", "usage"),
    [("from p2pnode.cli.main import main", "main()"), ("import p2pnode", "p2pnode.join")],
    ids=["cli", "library"],
)
def test_error_on_windows_recommends_wsl(imports: str, usage: str) -> None:
    statements = [
        "import sys",
        "sys.modules.update(fcntl=None, resource=None)",
        imports,
        "sys.platform = 'win32'",
        usage,
    ]
    command = [sys.executable, "-c", "; ".join(statements)]
    result = subprocess.run(command, env=environment(), capture_output=True, text=True, check=False)
    assert result.returncode != 0
    assert "WSL 2" in result.stderr


def test_sources_that_were_never_installed_explain_that(tmp_path: Path) -> None:
    (tmp_path / "p2pnode").mkdir()
    shutil.copy(ROOT / "p2pnode" / "__init__.py", tmp_path / "p2pnode")
    command = [sys.executable, "-c", "import p2pnode"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert "pip install -e ." in done.stderr
