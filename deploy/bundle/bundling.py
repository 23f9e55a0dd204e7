"""Build backend (PEP 517): wheel and sdist contain py-libp2p as `p2pnode._bundled`, so that they install without a compiler.

libp2p 0.8.1 pins a `fastecdsa` that has no wheel, and needs 40 more packages for transports and keys that p2pnode never uses.
This backend copies the project to a temporary folder, puts the packages of `BUNDLED` into it, renames their imports, and has
hatchling build that folder. The sdist is that folder, so it builds without this backend and without an index. An editable install
changes nothing, and uses the ordinary libp2p.

Must never write into the repository. Source: the `vendoring` tool, by which pip bundles its own dependencies.
"""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Iterator
from contextlib import chdir, contextmanager
from pathlib import Path
from typing import Any

from hatchling import build as hatchling
from hatchling.build import build_editable, get_requires_for_build_editable

__all__ = ["build_editable", "build_sdist", "build_wheel", "get_requires_for_build_editable"]

HOME = "p2pnode._bundled"
# Distributions and their modules. varint and python-baseconv have no wheel, and the others need them. Versions: constraints.txt
BUNDLED = {
    "libp2p": "libp2p", "multiaddr": "multiaddr", "py-cid": "cid", "py-multibase": "multibase", "py-multicodec": "multicodec",
    "py-multihash": "multihash", "python-baseconv": "baseconv", "varint": "varint",
}  # fmt: skip
# Never used with TCP, Noise, Yamux and Ed25519. An import of one of these gives a stand-in (`stand_ins.py`)
NOT_INSTALLED = ("blake3", "cbor2", "coincurve", "Crypto", "dns", "fastecdsa", "httpx", "mmh3", "requests", "trio_typing")
LEFT_OUT = (
    "bitswap", "crypto/ecc.py", "crypto/rsa.py", "crypto/secp256k1.py", "discovery", "filecoin", "network/health", "perf",
    "peer/persistent", "pubsub", "rcmgr/prometheus_exporter.py", "security/pnet", "security/secio", "security/tls",
    "transport/quic", "transport/webrtc", "transport/websocket", "transport/webtransport", "**/*.pyi", "**/*.proto",
    "kad_dht/__init__.py", "relay/__init__.py", "relay/circuit_v2/__init__.py", "security/__init__.py", "transport/__init__.py",
)  # fmt: skip
REPLACED = {
    "getLogger(__name__)": f'getLogger(__name__.removeprefix("{HOME}."))',  # else its lines would be in p2pnode's log
    "_descriptor_pool.Default()": f'__import__("{HOME}", fromlist=["POOL"]).POOL',
    "self.dns_resolver = DNSResolver()": "",  # nothing asks it: the system resolves names
    "@trio_typing.takes_callable_and_args": "",
    "version('libp2p')": "libp2p.__version__",
    "def get_agent_version(": "import libp2p\ndef get_agent_version(",
}
# In the place of libp2p's own `__init__.py`, which imports every transport
LIBP2P_INIT = '__version__ = "{}"\n\nfrom libp2p.utils.logging import setup_logging\n\nsetup_logging()\n'

_NAMES = "|".join((*BUNDLED.values(), *NOT_INSTALLED))
_IMPORTS = {
    rf"^( *)from ((?:{_NAMES})\b)": rf"\1from {HOME}.\2",
    rf"^( *)import ((?:{_NAMES})\b[\w.]* as )": rf"\1import {HOME}.\2",
    rf"^( *)import (({_NAMES})\b[\w.]*)": rf"\1import {HOME}.\2 as _; from {HOME} import \3",
}


def build_wheel(wheel_directory: str, config_settings: Any = None, metadata_directory: str | None = None) -> str:
    """Build the wheel, and return its file name."""
    with _staged(wheel_directory) as target:
        return str(hatchling.build_wheel(target, config_settings))


def build_sdist(sdist_directory: str, config_settings: Any = None) -> str:
    """Build the sdist, and return its file name."""
    with _staged(sdist_directory) as target:
        return str(hatchling.build_sdist(target, config_settings))


@contextmanager
def _staged(target: str) -> Iterator[str]:
    """Work in a folder with the project as it is released. Yield `target` as an absolute path."""
    target = str(Path(target).resolve())
    with tempfile.TemporaryDirectory() as folder:
        stage(Path.cwd(), Path(folder))
        with chdir(folder):
            yield target


def stage(root: Path, folder: Path) -> None:
    """Write the project in `root` to `folder` as it is released. Raises CalledProcessError when pip can't fetch a package."""
    shutil.copytree(root / "p2pnode", folder / "p2pnode", ignore=shutil.ignore_patterns("__pycache__"))
    for name in ("LICENSE", "CHANGELOG.md"):
        shutil.copy(root / name, folder)
    project = (root / "pyproject.toml").read_text("utf-8")
    repository = tomllib.loads(project)["project"]["urls"]["Repository"]
    (folder / "pyproject.toml").write_text(released_project(project), "utf-8")
    (folder / "README.md").write_text(with_absolute_links((root / "README.md").read_text("utf-8"), repository), "utf-8")
    _bundle(root / "constraints.txt", folder.joinpath(*HOME.split(".")))
    for path in (folder / "p2pnode").rglob("*.py"):
        if (new := renamed(old := path.read_text("utf-8"))) != old:
            path.write_text(new, "utf-8")


def _bundle(constraints: Path, home: Path) -> None:
    """Fetch the bundled packages into `home`, with their licences and without what is left out."""
    pip = [sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--no-compile", "--no-user", "--target", str(home)]
    subprocess.run([*pip, "--constraint", str(constraints), *BUNDLED], check=True)
    modules = {path for name in BUNDLED.values() for path in (home / name, home / f"{name}.py")}
    for info in home.glob("*.dist-info"):
        licences = home / "licences" / info.stem
        licences.mkdir(parents=True)
        for path in (info / "METADATA", *info.glob("licenses/*"), *info.glob("LICENSE*")):
            shutil.copy(path, licences)
    shutil.copy(Path(__file__).with_name("varint.LICENSE"), next(home.glob("licences/varint-*")) / "LICENSE")
    version = next(home.glob("libp2p-*.dist-info")).stem.removeprefix("libp2p-")
    unused = [path for pattern in LEFT_OUT for path in (home / "libp2p").glob(pattern)]
    for path in (*unused, *set(home.iterdir()) - modules - {home / "licences"}):
        shutil.rmtree(path) if path.is_dir() else path.unlink(missing_ok=True)
    for path in unused:
        if path.name == "__init__.py":  # it would import the rest of its package
            path.touch()
    (home / "libp2p" / "__init__.py").write_text(LIBP2P_INIT.format(version), "utf-8")
    for path in home.rglob("*.py"):
        text = path.read_text("utf-8")
        for old, new in REPLACED.items():
            text = text.replace(old, new)
        path.write_text(text, "utf-8")
    shutil.copy(Path(__file__).with_name("stand_ins.py"), home / "__init__.py")


def renamed(source: str) -> str:
    """Return Python source whose imports of bundled packages lead to `HOME`. Line numbers stay."""
    for pattern, replacement in _IMPORTS.items():
        source = re.sub(pattern, replacement, source, flags=re.MULTILINE)
    return source


def released_project(project: str) -> str:
    """Return pyproject.toml without the bundled dependencies, and with hatchling as its backend."""
    project = re.sub(r"^.*# bundled:.*\n", "", project, flags=re.MULTILINE)
    return project.replace('build-backend = "bundling"', 'build-backend = "hatchling.build"')


def with_absolute_links(page: str, repository: str) -> str:
    """Return a Markdown page whose relative links and pictures lead into `repository`, as a package index needs them."""
    page = re.sub(r"(!\[[^]]*]\()(?!\w+:)", rf"\1{repository}/raw/main/", page)
    return re.sub(r"(]\()(?!\w+:|#)", rf"\1{repository}/blob/main/", page)
