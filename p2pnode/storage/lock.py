"""Lock a data directory, and record which process on which machine holds the lock.

On a cluster, several machines see one directory. A process id means nothing on another machine or
in another container, so no message names one without saying where it is valid.
"""

import fcntl
import logging
import os
import socket
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from p2pnode.errors import ConfigError, ErrorCode, with_hints
from p2pnode.storage.directory import LOCK_FILE, SOCKET_FILE, socket_address, unusable_directory
from p2pnode.storage.durable import FILE_MODE

log = logging.getLogger(__name__)

RECORD_BYTES_MAX = 512  # A host name has at most 255.
# `lock_holder` takes the lock for a moment, and a new holder needs a moment to write its record.
ATTEMPTS = 5
RETRY_S = 0.02


@dataclass(frozen=True, slots=True)
class Holder:
    """The process that has locked a directory. Fields that are unknown are empty.

    Attributes:
        pid: Its process id, as text.
        host: The name of its machine or container.
        pid_space: Identifies the kernel and the namespace in which `pid` is valid.
    """

    pid: str = ""
    host: str = ""
    pid_space: str = ""

    @classmethod
    def this_process(cls) -> Self:
        host = socket.gethostname()
        try:
            boot_id = Path("/proc/sys/kernel/random/boot_id").read_text("ascii").strip()
            pid_space = f"{boot_id}/{os.readlink('/proc/self/ns/pid')}"
        except OSError:  # Not Linux.
            pid_space = host
        return cls(str(os.getpid()), host, pid_space)

    @classmethod
    def parse(cls, record: bytes) -> Self:
        return cls(*record.decode("utf-8", "replace").splitlines()[:3])

    def encode(self) -> bytes:
        return f"{self.pid}\n{self.host}\n{self.pid_space}\n".encode(errors="replace")

    @property
    def is_remote(self) -> bool:
        """True if the process is on another machine or in another container."""
        return self.pid_space not in ("", self.this_process().pid_space)

    def __str__(self) -> str:
        process = f"process {self.pid}" if self.pid else "another process"
        if self.is_remote:
            return f"{process} on {self.host} (another machine or container)"
        return process


def lock_holder(directory: Path) -> Holder | None:
    """Return the process that has locked `directory`, if any."""
    with suppress(OSError), (directory / LOCK_FILE).open("rb") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
        except BlockingIOError:
            return Holder.parse(file.read(RECORD_BYTES_MAX))
    return None


def unreleased_elsewhere(directory: Path) -> Holder | None:
    """Return the last holder if it ran on another machine and has not released the lock.

    It was killed, or it still runs: NFS and Lustre can be mounted with locks that hold only within
    one machine.
    """
    with suppress(OSError), (directory / LOCK_FILE).open("rb") as file:
        holder = Holder.parse(file.read(RECORD_BYTES_MAX))
        if holder.is_remote and holder.host != socket.gethostname():
            return holder
    return None


class InUseError(ConfigError):
    """Another node holds the lock on a data directory.

    Attributes:
        is_other_job: Whether the holder probably belongs to another job, which must not be stopped.
    """

    def __init__(self, directory: Path, holder: Holder) -> None:
        is_array = "SLURM_ARRAY_TASK_ID" in os.environ
        self.is_other_job = is_array or holder.is_remote or "SLURM_JOB_ID" in os.environ
        option = "--data-dir, or `data_dir` in Python"
        if is_array:
            option = f"P2PNODE_DATA_DIR={directory}-$SLURM_ARRAY_TASK_ID"
        super().__init__(
            with_hints(
                f"the data directory {directory} is in use by {holder}, and each node needs its "
                "own",
                f"choose another data directory ({option})",
            ),
            code=ErrorCode.DATA_DIR_IN_USE,
            subject=str(directory),
        )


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
            raise unusable_directory(directory, error) from None
        # The socket reveals a daemon whose lock file was removed, or does not work.
        if not self._acquire(directory) or _has_listening_daemon(directory):
            holder = Holder.parse(os.pread(self._fd, RECORD_BYTES_MAX, 0))
            os.close(self._fd)
            raise InUseError(directory, holder)
        if previous := unreleased_elsewhere(directory):
            hint = (
                "if it still runs, give each node its own data directory: this file system's locks "
                "don't reach other machines"
            )
            log.warning("%s", with_hints(f"{previous} has not released {directory}", hint))
        # The record is only informative, so a full disk must not prevent the start.
        with suppress(OSError):
            os.ftruncate(self._fd, 0)
            os.pwrite(self._fd, Holder.this_process().encode(), 0)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *error: object) -> None:
        self.release()

    def release(self) -> None:
        """Release the lock. Call this only once.

        The file stays, because removing it would let two nodes lock different files of the same
        name.
        """
        with suppress(OSError):
            os.ftruncate(self._fd, 0)
        os.close(self._fd)

    def _acquire(self, directory: Path) -> bool:
        """Return False if another process holds the lock."""
        for _ in range(ATTEMPTS):
            try:
                fcntl.flock(self._fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                time.sleep(RETRY_S)
                continue
            except OSError as error:  # Lustre and some network and FUSE file systems have no locks.
                problem = f"the file system of {directory} has no locks ({error.strerror})"
                log.warning("%s", with_hints(problem, "run only one node in this directory"))
            return True
        return False


def _has_listening_daemon(directory: Path) -> bool:
    with socket.socket(socket.AF_UNIX) as client, socket_address(directory, SOCKET_FILE) as address:
        client.setblocking(False)
        return client.connect_ex(address) == 0
