"""Find or download the files of a data set.

A file is looked up in the directory `P2PNODE_DATA`, then in the user's cache, and then downloaded.
It is used only if its SHA-256 matches, because nodes with different files would partition the data
differently. Checksums cover the decompressed content, because mirrors recompress files.
"""

import errno
import fcntl
import gzip
import hashlib
import logging
import os
import tempfile
import urllib.error
import urllib.request
import zlib
from contextlib import suppress
from pathlib import Path

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.paths import is_file

# The largest file, Fashion-MNIST's training images, is 47 MB, or 26 MB compressed.
MAX_CONTENT_BYTES = 64 << 20
MAX_DOWNLOAD_BYTES = 64 << 20
READ_TIMEOUT_S = 20.0

log = logging.getLogger(__name__)


def fetch_file(name: str, url: str, sha256: str, *, gzipped: bool) -> bytes:
    """Return the content of a file, and download it if necessary.

    Args:
        name: Its relative path, such as `mnist/t10k-labels-idx1-ubyte.gz`.
        url: Where to download it.
        sha256: The hex digest of the decompressed content.
        gzipped: Whether the file is compressed.

    Raises:
        ConfigError: The file has a wrong checksum, or is missing and cannot be downloaded.
    """
    path = _locate(name)
    try:
        if not is_file(path):
            _download_once(url, path, sha256, gzipped)
    except OSError as error:
        if isinstance(error, urllib.error.HTTPError):
            error.close()  # It holds the connection.
        remedy = "connect to the internet once"
        if error.errno in (errno.EROFS, errno.EACCES):
            remedy = "set XDG_CACHE_HOME to a writable directory"
        raise ConfigError(
            f"{name} isn't on this machine and can't be downloaded ({error})",
            "set P2PNODE_DATA to a directory that holds it",
            remedy,
            code=ErrorCode.DOWNLOAD_FAILED,
            subject=name,
        ) from None
    try:
        return _read_verified(path, sha256, gzipped)
    except OSError as error:
        raise ConfigError(
            f"{path} can't be used ({error})",
            "replace it",
            "delete it to download it again",
            code=ErrorCode.DOWNLOAD_FAILED,
            subject=str(path),
        ) from None


def _locate(name: str) -> Path:
    data_directory = os.environ.get("P2PNODE_DATA")
    if data_directory and is_file(Path(data_directory, name)):
        return Path(data_directory, name)
    try:
        cache = os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache"
    except RuntimeError:
        raise ConfigError(
            "there is no home directory for the download cache",
            "set XDG_CACHE_HOME",
            code=ErrorCode.DOWNLOAD_FAILED,
            subject="XDG_CACHE_HOME",
        ) from None
    return Path(cache, "p2pnode", name)


def _download_once(url: str, path: Path, sha256: str, gzipped: bool) -> None:
    """Take a lock, so that nodes that start together download the file only once."""
    path.parent.mkdir(parents=True, exist_ok=True)
    with (path.parent / ".lock").open("w") as lock:
        with suppress(OSError):  # Some file systems have no locks.
            fcntl.flock(lock, fcntl.LOCK_EX)
        if not is_file(path):
            _download(url, path, sha256, gzipped)


def _download(url: str, path: Path, sha256: str, gzipped: bool) -> None:
    """Download to a temporary file, and link it to `path` only after it has been verified."""
    log.info("downloading %s", url)
    with tempfile.NamedTemporaryFile(dir=path.parent, prefix=".", suffix=".part") as temporary:
        with urllib.request.urlopen(url, timeout=READ_TIMEOUT_S) as response:  # noqa: S310
            size = temporary.write(response.read(MAX_DOWNLOAD_BYTES + 1))
        if size > MAX_DOWNLOAD_BYTES:
            raise OSError(f"{url} is larger than {MAX_DOWNLOAD_BYTES} bytes")
        temporary.flush()
        _read_verified(Path(temporary.name), sha256, gzipped)
        os.link(temporary.name, path)


def _read_verified(path: Path, sha256: str, gzipped: bool) -> bytes:
    """Return the file's content. Raises `OSError` if it is unreadable or has a wrong checksum."""
    try:
        with gzip.open(path) if gzipped else path.open("rb") as file:
            content = file.read(MAX_CONTENT_BYTES)
    except (EOFError, zlib.error) as error:
        raise OSError(f"it is damaged ({error})") from None
    actual = hashlib.sha256(content).hexdigest()
    if actual != sha256:
        raise OSError(f"its content has SHA-256 {actual[:16]}… instead of {sha256[:16]}…")
    return content
