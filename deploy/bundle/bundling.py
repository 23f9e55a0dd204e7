"""PEP 517 build backend that bundles py-libp2p into the wheel and sdist as `p2pnode._bundled`.

libp2p 0.8.1 pins a version of `fastecdsa` that has no wheel, and it requires 40 more packages for
transports and key types that p2pnode never uses. With libp2p bundled, a release installs without
a compiler. The approach follows `vendoring`, the tool that bundles pip's own dependencies.

The backend installs the packages in `BUNDLED` into `p2pnode/_bundled`, trims them, and rewrites
their imports. For a wheel or an sdist, it does that in a temporary copy of the project, so the
sdist builds with hatchling alone. Every build also leaves the bundle in the repository, where git
ignores it, because a script in the repository's root imports the sources.
"""

import os
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Iterator
from contextlib import chdir, contextmanager, suppress
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from hatchling import build as hatchling
from hatchling.build import get_requires_for_build_editable

__all__ = ["build_editable", "build_sdist", "build_wheel", "get_requires_for_build_editable"]

BUNDLE_PACKAGE = "p2pnode._bundled"
REQUIREMENTS = Path(__file__).resolve().with_name("requirements.txt")

# The top-level module of each bundled distribution. `REQUIREMENTS` has the versions and hashes.
# varint and python-baseconv have no wheels, and the other distributions depend on them.
BUNDLED = {
    "libp2p": "libp2p",
    "multiaddr": "multiaddr",
    "py-cid": "cid",
    "py-multibase": "multibase",
    "py-multicodec": "multicodec",
    "py-multihash": "multihash",
    "python-baseconv": "baseconv",
    "varint": "varint",
}

# Dependencies that TCP, Noise, Yamux and Ed25519 don't need. `stand_ins.py` stubs them out.
STUBBED_MODULES = (
    "blake3",
    "cbor2",
    "coincurve",
    "Crypto",
    "fastecdsa",
    "httpx",
    "mmh3",
    "requests",
    "trio_typing",
)

# The unused parts of libp2p, which are stubbed out too.
EXCLUDED_PATHS = (
    "bitswap",
    "crypto/ecc.py",
    "crypto/rsa.py",
    "crypto/secp256k1.py",
    "discovery",
    "filecoin",
    "network/health",
    "perf",
    "peer/persistent",
    "pubsub",
    "rcmgr/prometheus_exporter.py",
    "security/pnet",
    "security/secio",
    "security/tls",
    "transport/quic",
    "transport/webrtc",
    "transport/websocket",
    "transport/webtransport",
)

# Subpackages of libp2p whose `__init__.py` is emptied, because it imports unused modules.
EMPTIED_PACKAGES = ("kad_dht", "relay", "relay/circuit_v2", "security", "transport")

# Replaces libp2p's top-level `__init__.py`, which imports every transport.
LIBP2P_INIT = """\
__version__ = "{version}"

from libp2p.utils.logging import setup_logging

setup_logging()
"""

# Text replacements in the bundled source files.
PATCHES = {
    # Keep libp2p's records out of p2pnode's log.
    "getLogger(__name__)": f'getLogger(__name__.removeprefix("{BUNDLE_PACKAGE}."))',
    "_descriptor_pool.Default()": (
        f'__import__("{BUNDLE_PACKAGE}", fromlist=["descriptor_pool"]).descriptor_pool()'
    ),
    # The operating system resolves host names, so this resolver is never used.
    "self.dns_resolver = DNSResolver()": "",
    "from .dns import DNSADDR_TXT_PREFIX, DNSResolver": "DNSResolver = object",
    "@trio_typing.takes_callable_and_args": "",
    # This runs on import, and calls blake3, which is a stub.
    'cls.register_variable_size(Func.blake3, "blake3", blake3_factory, "blake3")': "",
    # A bundled package has no distribution metadata to read its version from.
    "version('libp2p')": "libp2p.__version__",
    "def get_agent_version(": "import libp2p\ndef get_agent_version(",
}

# Prefixes of the environment variables that a build frontend sets for this backend.
FRONTEND_VARIABLES = (
    "_PYPROJECT_HOOKS_",  # The backend's name and path.
    "PEP517_",  # The same, in older frontends.
    "_PIP_",  # Private state of pip.
    "PIP_BUILD_TRACKER",
    "PIP_REQ_TRACKER",  # The build tracker before pip 22.1.
    "PYTHONPATH",  # pip isolates a build with this variable and the next.
    "PYTHONNOUSERSITE",
)

_MODULES = "|".join((*BUNDLED.values(), *STUBBED_MODULES))
_IMPORT_REWRITES = {
    rf"^( *)from ((?:{_MODULES})\b)": rf"\1from {BUNDLE_PACKAGE}.\2",
    rf"^( *)import ((?:{_MODULES})\b[\w.]* as )": rf"\1import {BUNDLE_PACKAGE}.\2",
    rf"^( *)import (({_MODULES})\b[\w.]*)": (
        rf"\1import {BUNDLE_PACKAGE}.\2 as _; from {BUNDLE_PACKAGE} import \3"
    ),
}


def build_wheel(
    wheel_directory: str, config_settings: Any = None, metadata_directory: str | None = None
) -> str:
    """Build the wheel and return its file name (PEP 517 hook)."""
    output_directory = Path(wheel_directory).resolve()
    with _in_staged_project():
        return str(hatchling.build_wheel(str(output_directory), config_settings))


def build_sdist(sdist_directory: str, config_settings: Any = None) -> str:
    """Build the sdist and return its file name (PEP 517 hook)."""
    output_directory = Path(sdist_directory).resolve()
    with _in_staged_project():
        return str(hatchling.build_sdist(str(output_directory), config_settings))


def build_editable(
    wheel_directory: str, config_settings: Any = None, metadata_directory: str | None = None
) -> str:
    """Write the bundle into the repository, and build the editable wheel (PEP 660 hook)."""
    create_bundle(Path.cwd())
    return str(hatchling.build_editable(wheel_directory, config_settings))


def stage(root: Path, destination: Path) -> None:
    """Write the project in the form in which it is released.

    Args:
        root: The root of the repository.
        destination: An empty directory.

    Raises:
        subprocess.CalledProcessError: If pip cannot install a bundled package.
    """
    generated = shutil.ignore_patterns("__pycache__", "_bundled")
    shutil.copytree(root / "p2pnode", destination / "p2pnode", ignore=generated)
    for name in ("LICENSE", "CHANGELOG.md"):
        shutil.copy(root / name, destination)

    pyproject = (root / "pyproject.toml").read_text("utf-8")
    (destination / "pyproject.toml").write_text(release_pyproject(pyproject), "utf-8")
    readme = (root / "README.md").read_text("utf-8")
    if repository := tomllib.loads(pyproject)["project"].get("urls", {}).get("Repository"):
        readme = with_absolute_links(readme, repository)
    (destination / "README.md").write_text(readme, "utf-8")

    create_bundle(destination)


def run_pip(*args: str) -> None:
    """Run pip with the user's configuration, but without the state of the build frontend.

    pip starts other build backends for the bundled packages that have no wheel. If it inherited
    the frontend's variables, it would look for those backends in this project's backend path.
    Settings for indexes, certificates and proxies are passed on.

    Args:
        *args: The command-line arguments for pip.

    Raises:
        ModuleNotFoundError: If pip is not installed.
        subprocess.CalledProcessError: If pip fails.
    """
    environment = {
        name: value for name, value in os.environ.items() if not name.startswith(FRONTEND_VARIABLES)
    }
    # Without the frontend's PYTHONPATH, `-m pip` could find a different pip, or none at all.
    pip = find_spec("pip")
    if pip is None or pip.origin is None:
        raise ModuleNotFoundError(
            "building p2pnode requires pip: install it, or use build isolation"
        )
    pip_directory = Path(pip.origin).parent
    subprocess.run([sys.executable, pip_directory, *args], env=environment, check=True)


def _rewrite_imports(source: str) -> str:
    """Redirect imports of bundled and stubbed modules to the bundle, preserving line numbers."""
    for pattern, replacement in _IMPORT_REWRITES.items():
        source = re.sub(pattern, replacement, source, flags=re.MULTILINE)
    return source


def release_pyproject(pyproject: str) -> str:
    """Return pyproject.toml without the lines marked `# bundled:`, and with hatchling's backend."""
    pyproject = re.sub(r"^.*# bundled:.*\n", "", pyproject, flags=re.MULTILINE)
    return pyproject.replace('build-backend = "bundling"', 'build-backend = "hatchling.build"')


def with_absolute_links(markdown: str, repository: str) -> str:
    """Point relative links and images at the repository URL, so that they work on PyPI."""
    markdown = re.sub(r"(!\[[^]]*]\()(?!\w+:)", rf"\1{repository}/raw/main/", markdown)
    return re.sub(r"(]\()(?!\w+:|#)", rf"\1{repository}/blob/main/", markdown)


@contextmanager
def _in_staged_project() -> Iterator[None]:
    with tempfile.TemporaryDirectory() as directory:
        stage(Path.cwd(), Path(directory))
        bundle = Path(*BUNDLE_PACKAGE.split("."))
        with suppress(OSError):  # The repository has a bundle already, or is read-only.
            shutil.copytree(directory / bundle, bundle)
        with chdir(directory):
            yield


def create_bundle(project: Path) -> None:
    """Write the bundle into a project's package, in place of an earlier one.

    Raises:
        subprocess.CalledProcessError: If pip cannot install a package with its pinned hash.
        FileNotFoundError: If a path in `EXCLUDED_PATHS` or `EMPTIED_PACKAGES` no longer exists.
        ValueError: If one of the `PATCHES` no longer applies.
    """
    bundle = project.joinpath(*BUNDLE_PACKAGE.split("."))
    shutil.rmtree(bundle, ignore_errors=True)
    run_pip(
        "install",
        "--quiet",
        "--no-deps",
        "--no-compile",
        "--no-user",
        f"--target={bundle}",
        "--require-hashes",
        f"--requirement={REQUIREMENTS}",
    )
    _trim_libp2p(bundle)
    _collect_licenses(bundle)
    _remove_install_artifacts(bundle)
    apply_patches(bundle)
    write_stand_ins(bundle)


def write_stand_ins(bundle: Path) -> None:
    """Write the bundle's `__init__.py`, and the list of the modules that it may stub out."""
    shutil.copy(Path(__file__).with_name("stand_ins.py"), bundle / "__init__.py")
    excluded = (f"libp2p/{path}".removesuffix(".py").replace("/", ".") for path in EXCLUDED_PATHS)
    (bundle / "stubs.txt").write_text("\n".join((*STUBBED_MODULES, *excluded)) + "\n", "utf-8")


def _trim_libp2p(bundle: Path) -> None:
    libp2p = bundle / "libp2p"
    for path in EXCLUDED_PATHS:
        _remove(libp2p / path)
    for schema in list(libp2p.rglob("*.proto")):
        schema.unlink()
    for package in EMPTIED_PACKAGES:
        (libp2p / package / "__init__.py").write_text("", "utf-8")
    version = next(bundle.glob("libp2p-*.dist-info")).stem.removeprefix("libp2p-")
    (libp2p / "__init__.py").write_text(LIBP2P_INIT.format(version=version), "utf-8")


def _collect_licenses(bundle: Path) -> None:
    for dist_info in bundle.glob("*.dist-info"):
        destination = bundle / "licenses" / dist_info.stem
        destination.mkdir(parents=True)
        shutil.copy(dist_info / "METADATA", destination)
        for path in (*dist_info.glob("licenses/*"), *dist_info.glob("LICENSE*")):
            shutil.copy(path, destination)
    # The varint distribution has no license file.
    varint = next(bundle.glob("licenses/varint-*"))
    shutil.copy(Path(__file__).with_name("varint.LICENSE"), varint / "LICENSE")


def _remove_install_artifacts(bundle: Path) -> None:
    """Remove everything except the bundled modules and their licenses."""
    keep = {"licenses", *BUNDLED.values()}
    for path in list(bundle.iterdir()):
        if path.name.removesuffix(".py") not in keep:
            _remove(path)


def apply_patches(bundle: Path) -> None:
    """Apply `PATCHES`, and redirect imports. Raises ValueError if a patch matches no module."""
    unapplied = set(PATCHES)
    for path in (*bundle.rglob("*.py"), *bundle.rglob("*.pyi")):
        source = path.read_text("utf-8")
        for old, new in PATCHES.items():
            if old in source and path.suffix == ".py":
                unapplied.discard(old)
            source = source.replace(old, new)
        path.write_text(_rewrite_imports(source), "utf-8")
    if unapplied:
        raise ValueError(f"the bundled packages lack {sorted(unapplied)}; update PATCHES")


def _remove(path: Path) -> None:
    if path.is_dir():
        shutil.rmtree(path)
    else:
        path.unlink()
