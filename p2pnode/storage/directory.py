"""Prepare and lock a node's data directory, and keep its private key there.

Only the owner may access the directory and the key. This module never loosens permissions and never
overwrites a key. The lock keeps two daemons from sharing a directory.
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
from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.protocols.wire.identity import KEY_BYTES, Identity, peer_text
from p2pnode.storage.checksums import CHECKSUM_BYTES, compute_checksum
from p2pnode.storage.durable import FILE_MODE, write_atomically

log = logging.getLogger(__name__)

DIRECTORY_MODE = 0o700
CHMOD_HINT = "on another disk, if chmod changes nothing"
KEY_FILE = "identity.key"
KEY_FILE_BYTES = KEY_BYTES + CHECKSUM_BYTES
LOCK_FILE = "lock"
SOCKET_FILE = "control.sock"
INITIAL_WEIGHTS_FILE = "initial.safetensors"  # This node's initial weights.
# The swarm's initial weights, as fetched from the inviter.
SWARM_WEIGHTS_FILE = "swarm.safetensors"
# How the frozen parameters began that a training loop changes, such as a target network's.
FROZEN_FILE = "frozen.json"
BUDGET_FILE = "privacy.txt"  # The noisy steps that a private node has taken.
# After `renew`, this names the directory that spends the rest of the privacy budget.
BUDGET_TRANSFER_FILE = "privacy-handed-on.txt"
ADAPTER_FILE = "adapter_config.json"  # The name that PEFT expects.
# Training loops without a `data_dir` use a directory per swarm in here, below the default one.
LOOPS = "loops"
LOCK_BYTES_MAX = 32  # The lock file holds a process id, for messages.
SOCKET_PATH_BYTES_MAX = 103  # The BSDs' sun_path without its terminator. Linux allows 107.


def prepare_directory(directory: Path) -> None:
    """Create `directory` with mode 0700, or check an existing one.

    Raises:
        ConfigError: The directory is unusable, or other users can access it.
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
                "node's key; choose a --data-dir on another disk",
                code=ErrorCode.INSECURE_PERMISSIONS,
                subject=str(directory),
            )
        access = "write in" if mode & (stat.S_IWGRP | stat.S_IWOTH) else "look into"
        raise ConfigError(
            f"others may {access} the data directory {directory}; run `chmod 700 {directory}` or "
            f"choose another --data-dir ({CHMOD_HINT})",
            code=ErrorCode.INSECURE_PERMISSIONS,
            subject=str(directory),
        )


@contextlib.contextmanager
def socket_address(directory: Path, name: str) -> Iterator[str]:
    """Yield a path to the socket `name` that is short enough for a Unix socket address."""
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
        with tempfile.TemporaryDirectory(dir="/tmp") as short:  # Created with mode 0700.
            os.symlink(directory.absolute(), f"{short}/directory")
            yield f"{short}/directory/{name}"


def _unusable(directory: Path, error: OSError) -> ConfigError:
    return ConfigError(
        f"data directory {directory} can't be used ({error.strerror}); choose another with "
        "--data-dir",
        code=ErrorCode.UNUSABLE_DATA_DIR,
        subject=str(directory),
    )


def load_seed(directory: Path) -> bytes:
    """Return the node's 32-byte Ed25519 seed, and generate it on first use.

    Raises:
        ConfigError: The key file is unreadable, damaged or accessible to other users.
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
            "a new identity",
            code=ErrorCode.INSECURE_PERMISSIONS,
            subject=str(path),
        )
    try:
        return parse_seed(data)
    except ValueError as error:
        raise ConfigError(
            f"{path} {error}; restore it, or remove it to get a new identity",
            code=ErrorCode.DAMAGED_IDENTITY,
            subject=str(path),
        ) from None


def parse_seed(data: bytes) -> bytes:
    """Return the seed in a key file's content, or raise `ValueError` with the defect."""
    if len(data) != KEY_FILE_BYTES:
        raise ValueError(f"has {len(data)} bytes instead of {KEY_FILE_BYTES}")
    seed = data[:KEY_BYTES]
    checksum = data[KEY_BYTES:]
    if checksum != compute_checksum(KEY_FILE, seed):
        raise ValueError("is damaged: its checksum is wrong")
    return seed


def write_seed(path: Path, seed: bytes) -> None:
    write_atomically(path, seed + compute_checksum(KEY_FILE, seed))


def peer_id(directory: Path) -> str:
    """Return the node's peer id as text. See `load_seed`."""
    return peer_text(Identity(load_seed(directory)).peer)


def lock_holder(directory: Path) -> str:
    """Return the id of the process that has locked `directory`, or an empty string."""
    with contextlib.suppress(OSError), (directory / LOCK_FILE).open("rb") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return file.read(LOCK_BYTES_MAX).decode("ascii", "replace").strip() or "?"
    return ""


def _has_listening_daemon(directory: Path) -> bool:
    with socket.socket(socket.AF_UNIX) as client, socket_address(directory, SOCKET_FILE) as address:
        client.setblocking(False)
        return client.connect_ex(address) == 0


class InUseError(ConfigError):
    """Another node holds the lock on a data directory."""


class Lock:
    """An exclusive lock on a data directory. The kernel releases it if the process dies.

    Raises:
        InUseError: Another node, in this process or another, holds the lock.
        ConfigError: The directory is unusable.
    """

    def __init__(self, directory: Path) -> None:
        try:
            self._fd = os.open(
                directory / LOCK_FILE, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, FILE_MODE
            )
        except OSError as error:
            raise _unusable(directory, error) from None
        try:
            fcntl.flock(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:  # Lustre and some network and FUSE file systems have no locks
            if isinstance(error, BlockingIOError) or _has_listening_daemon(directory):
                holder = (
                    os.pread(self._fd, LOCK_BYTES_MAX, 0).decode("ascii", "replace").strip()
                    or "unknown"
                )
                os.close(self._fd)
                raise InUseError(
                    f"the data directory {directory} is in use by process {holder}; stop it "
                    f"({command('stop', directory)}) or choose another --data-dir (in Python, "
                    "`data_dir`)",
                    code=ErrorCode.DATA_DIR_IN_USE,
                    subject=str(directory),
                ) from None
            log.warning(
                "the file system of %s has no locks (%s); run one node only in this directory",
                directory,
                error.strerror,
            )
        # The process id is only informative, so a full disk must not prevent the start.
        with contextlib.suppress(OSError):
            os.ftruncate(self._fd, 0)
            os.pwrite(self._fd, b"%d\n" % os.getpid(), 0)

    def release(self) -> None:
        """Release the lock. Call this only once.

        The file stays, because removing it would let two nodes lock different files of the same
        name.
        """
        os.close(self._fd)
