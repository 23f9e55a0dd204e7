"""Data directory of a node: its modes, its lock, and the node's private key.

Owns the directory's and the key's modes, and the lock that keeps two daemons out of one directory.
Never loosens a mode, never overwrites a key.
"""

from __future__ import annotations

import contextlib
import fcntl
import logging
import os
import secrets
import socket
import stat
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

from p2pnode.config.config import command
from p2pnode.errors import ConfigError
from p2pnode.protocols.wire.identity import KEY_BYTES, Identity, peer_text
from p2pnode.storage.checksums import CHECKSUM_BYTES, compute_checksum
from p2pnode.storage.durable import FILE_MODE, write_atomically

DIRECTORY_MODE = 0o700
CHMOD_HINT = "on another disk, if chmod changes nothing"
KEY_FILE = "identity.key"
KEY_FILE_BYTES = KEY_BYTES + CHECKSUM_BYTES
LOCK_FILE = "lock"
SOCKET_FILE = "control.sock"
INITIAL_WEIGHTS_FILE = "initial.safetensors"  # the weights that this node began with
# Those that its swarm began with, from the member that invited it.
SWARM_WEIGHTS_FILE = "swarm.safetensors"
BUDGET_FILE = "privacy.txt"  # the noisy steps of a private node
# Names the directory that spends the rest of that budget, after `renew`.
BUDGET_TRANSFER_FILE = "privacy-handed-on.txt"
ADAPTER_FILE = "adapter_config.json"  # of a model with a PEFT adapter, as PEFT names and reads it
# In the default data directory: the directories of training loops that name none, by swarm.
LOOPS = "loops"
log = logging.getLogger(__name__)
LOCK_BYTES_MAX = 32  # a process id, for people
SOCKET_PATH_BYTES_MAX = 103  # sun_path of the BSDs less the final zero; Linux has 107


def prepare_directory(directory: Path) -> None:
    """Make `directory` (mode 0700) or adopt it.

    Raises ConfigError when it can't be used, or when other users may read it.
    """
    try:
        directory.mkdir(mode=DIRECTORY_MODE, parents=True, exist_ok=True)
        if is_new := not any(directory.iterdir()):
            directory.chmod(DIRECTORY_MODE)
        mode = directory.stat().st_mode
    except OSError as error:
        raise _unusable(directory, error) from None
    if mode & (stat.S_IRWXG | stat.S_IRWXO):
        if is_new:  # exFAT, /mnt/c under WSL, a share of a NAS
            raise ConfigError(
                f"the file system of {directory} keeps no access rights, so others could read the "
                "node's key; choose a --data-dir on another disk"
            )
        may = "write in" if mode & (stat.S_IWGRP | stat.S_IWOTH) else "look into"
        raise ConfigError(
            f"others may {may} the data directory {directory}; run `chmod 700 {directory}` or "
            f"choose another --data-dir ({CHMOD_HINT})"
        )


@contextlib.contextmanager
def socket_address(directory: Path, name: str) -> Iterator[str]:
    """Yield a path to the socket `name` in the directory that fits into a socket address.

    Raises OSError.
    """
    path = directory / name
    if len(os.fsencode(path)) <= SOCKET_PATH_BYTES_MAX:
        yield str(path)
        return
    if sys.platform == "linux":
        fd = os.open(directory, os.O_PATH | os.O_DIRECTORY)
        try:
            yield f"/proc/self/fd/{fd}/{name}"
        finally:
            os.close(fd)
    else:
        with tempfile.TemporaryDirectory(dir="/tmp") as short:  # only its owner can enter it
            os.symlink(directory.absolute(), f"{short}/directory")
            yield f"{short}/directory/{name}"


def _unusable(directory: Path, error: OSError) -> ConfigError:
    return ConfigError(
        f"data directory {directory} can't be used ({error.strerror}); choose another with "
        "--data-dir"
    )


def load_seed(directory: Path) -> bytes:
    """Return the 32-byte Ed25519 seed of this directory's node; drawn when there is none.

    Raises ConfigError.
    """
    path = directory / KEY_FILE
    try:
        if not path.exists():
            write_seed(path, secrets.token_bytes(KEY_BYTES))
        mode = path.stat().st_mode
        data = path.read_bytes()
    except OSError as error:
        raise _unusable(directory, error) from None
    if mode & (stat.S_IRWXG | stat.S_IRWXO):
        raise ConfigError(
            f"others can read the private key {path}; run `chmod 600 {path}`, or remove it to get "
            "a new identity"
        )
    try:
        return parse_seed(data)
    except ValueError as error:
        raise ConfigError(
            f"{path} {error}; restore it, or remove it to get a new identity"
        ) from None


def parse_seed(data: bytes) -> bytes:
    """Return the seed in the bytes of a key file.

    Raises ValueError, whose text names the file's fault.
    """
    if len(data) != KEY_FILE_BYTES:
        raise ValueError(f"has {len(data)} bytes instead of {KEY_FILE_BYTES}")
    seed = data[:KEY_BYTES]
    checksum = data[KEY_BYTES:]
    if checksum != compute_checksum(KEY_FILE, seed):
        raise ValueError("is damaged: its checksum is wrong")
    return seed


def write_seed(path: Path, seed: bytes) -> None:
    """Write a key file, whole or not at all. Raises OSError."""
    write_atomically(path, seed + compute_checksum(KEY_FILE, seed))


def peer_id(directory: Path) -> str:
    """Return the peer id, as text, of this directory's node; its key is drawn when there is none.

    Raises ConfigError.
    """
    return peer_text(Identity(load_seed(directory)).peer)


def lock_holder(directory: Path) -> str:
    """Return the id of the process that has locked `directory`; empty if none has."""
    with contextlib.suppress(OSError), (directory / LOCK_FILE).open("rb") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return file.read(LOCK_BYTES_MAX).decode("ascii", "replace").strip() or "?"
    return ""


def _listens(directory: Path) -> bool:
    with socket.socket(socket.AF_UNIX) as client, socket_address(directory, SOCKET_FILE) as address:
        client.setblocking(False)
        return client.connect_ex(address) == 0


class InUseError(ConfigError):
    """Error for a data directory that another process holds."""


class Lock:
    """Lock of a data directory: one holder, in this process or another.

    The kernel releases it when the process dies.
    """

    def __init__(self, directory: Path) -> None:
        """Take the lock.

        Raises InUseError when another node holds `directory`, ConfigError when it can't be used.
        """
        try:
            self._fd = os.open(
                directory / LOCK_FILE, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, FILE_MODE
            )
        except OSError as error:
            raise _unusable(directory, error) from None
        try:
            fcntl.flock(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:  # Lustre and some network and FUSE file systems have no locks
            if isinstance(error, BlockingIOError) or _listens(directory):
                holder = (
                    os.pread(self._fd, LOCK_BYTES_MAX, 0).decode("ascii", "replace").strip()
                    or "unknown"
                )
                os.close(self._fd)
                raise InUseError(
                    f"the data directory {directory} is in use by process {holder}; stop it "
                    f"({command('stop', directory)}) or choose another --data-dir"
                ) from None
            log.warning(
                "the file system of %s has no locks (%s); run one node only in this directory",
                directory,
                error.strerror,
            )
        # Only for people; a full disk must not keep a node from starting.
        with contextlib.suppress(OSError):
            os.ftruncate(self._fd, 0)
            os.pwrite(self._fd, b"%d\n" % os.getpid(), 0)

    def release(self) -> None:
        """Release the lock, once.

        The file stays: removing it would let two holders lock two files of one name.
        """
        os.close(self._fd)
