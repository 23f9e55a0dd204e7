"""Check the data directory, the secrets in it, and its free disk space."""

from __future__ import annotations

import os
import shutil
import stat
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from p2pnode.config.config import command
from p2pnode.errors import ErrorCode
from p2pnode.monitoring.doctor.finding import Finding, FindingCode, fail, ok, unknown, warn
from p2pnode.storage.directory import (
    CHMOD_HINT,
    DIRECTORY_MODE,
    KEY_FILE,
    SECRET_FILES,
    loop_directories,
    parse_seed,
)
from p2pnode.storage.durable import FILE_MODE
from p2pnode.storage.permissions import GROUP_AND_OTHERS, is_private

MIN_FREE_BYTES = 64 << 20  # With less, the state or a mid-sized model cannot be written.
LOW_FREE_BYTES = 1 << 30  # Peers' models need up to four times the size of the largest model.
MAX_LOOPS_LISTED = 5

_OTHER_DIRECTORY = "choose another --data-dir"


def check_directory(directory: Path) -> Iterator[Finding]:
    """Check that the data directory and its keys are usable, and private to this user."""
    about = str(directory)
    try:
        info = directory.stat()
    except FileNotFoundError:
        text = f"{directory} does not exist yet; {command('run', directory)} creates it"
        yield ok("directory", text, about=about)
        return
    except OSError as error:
        text = f"{directory} can't be read ({error.strerror})"
        yield fail("directory", ErrorCode.UNUSABLE_DATA_DIR, text, _OTHER_DIRECTORY, about=about)
        return
    yield _check_permissions(directory, info)
    for loop in loop_directories(directory)[:MAX_LOOPS_LISTED]:
        text = f"a training loop has its own node in {loop}"
        yield unknown("loop", text, command("doctor", loop))
    for name in SECRET_FILES:
        yield from _check_secret(directory / name)


def _check_permissions(directory: Path, info: os.stat_result) -> Finding:
    failure = partial(fail, "directory", about=str(directory))
    chmod = f"run `chmod {DIRECTORY_MODE:o} {directory}`"
    if not stat.S_ISDIR(info.st_mode):
        text = f"{directory} is not a directory"
        return failure(ErrorCode.UNUSABLE_DATA_DIR, text, _OTHER_DIRECTORY)
    if os.geteuid() not in (0, info.st_uid):  # Root may examine the directory of a service.
        remedy = f"run as that user, or run `chown -R $USER {directory}`"
        return failure(FindingCode.WRONG_OWNER, f"{directory} belongs to another user", remedy)
    if info.st_mode & GROUP_AND_OTHERS:
        text = f"other users can {_describe_access(info.st_mode)} the data directory {directory}"
        remedy = f"{chmod} or {_OTHER_DIRECTORY} ({CHMOD_HINT})"
        if (directory / KEY_FILE).exists():
            remedy = f"start the node again, which makes it private, or {remedy}"
        return failure(ErrorCode.INSECURE_PERMISSIONS, text, remedy)
    if os.statvfs(directory).f_flag & os.ST_RDONLY:
        remedy = f"mount it for writing, or {_OTHER_DIRECTORY}"
        return failure(FindingCode.READ_ONLY_DISK, f"the disk of {directory} is read-only", remedy)
    if not os.access(directory, os.W_OK | os.X_OK):
        return failure(ErrorCode.UNWRITABLE_FILE, f"{directory} can't be written", chmod)
    return ok("directory", f"the data directory {directory} is private", about=str(directory))


def _describe_access(mode: int) -> str:
    can_write = mode & (stat.S_IWGRP | stat.S_IWOTH)
    can_read = mode & (stat.S_IRGRP | stat.S_IROTH)
    if can_write:
        return "read and write" if can_read else "write to"
    return "read" if can_read else "enter"


def _check_secret(path: Path) -> Iterator[Finding]:
    failure = partial(fail, "key", about=str(path))
    chmod = f"run `chmod {FILE_MODE:o} {path}`"
    try:
        mode = path.stat().st_mode
        is_exposed = mode & GROUP_AND_OTHERS
        if is_exposed and is_private(path.parent) and not path.is_symlink():
            text = f"only the permissions of its directory protect the secret {path}"
            remedy = "the next start restricts it, unless this file system keeps no permissions"
            yield warn("key", ErrorCode.INSECURE_PERMISSIONS, text, remedy, about=str(path))
        elif is_exposed:
            text = f"other users can {_describe_access(mode)} the secret {path}"
            remedy = f"{chmod}, because a user who has read it can run a node with this identity"
            yield failure(ErrorCode.INSECURE_PERMISSIONS, text, remedy)
        elif not os.access(path, os.R_OK):
            text = f"{path} can't be read by this user"
            yield failure(ErrorCode.UNREADABLE_FILE, text, f"{chmod} as its owner")
        else:
            if path.name == KEY_FILE:
                parse_seed(path.read_bytes())
            yield ok("key", f"{path.name} is private", about=str(path))
    except FileNotFoundError:
        if path.name == KEY_FILE:
            text = f"this node has no key yet; {command('run', path.parent)} generates one"
            yield ok("key", text, about=str(path))
    except OSError as error:
        text = f"{path} can't be read ({error.strerror})"
        yield failure(ErrorCode.UNREADABLE_FILE, text, "make the node's user its owner")
    except ValueError as error:
        remedy = "restore it from a backup, or remove it to get a new identity"
        yield failure(ErrorCode.DAMAGED_IDENTITY, f"{path} {error}", remedy)


def check_disk(directory: Path) -> Iterator[Finding]:
    """Check that there is enough free space for models and the node's state."""
    about = str(directory)
    existing = next(filter(Path.exists, (directory, *directory.parents)), "/")
    try:
        free = shutil.disk_usage(existing).free
    except OSError as error:
        yield unknown("disk", f"the free space of {directory} is unknown ({error.strerror})")
        return
    if free < MIN_FREE_BYTES:
        text = f"only {free / 1e6:.0f} MB are free for {directory}"
        remedy = f"free some space, or {_OTHER_DIRECTORY}"
        yield fail("disk", FindingCode.LOW_DISK_SPACE, text, remedy, about=about)
    elif free < LOW_FREE_BYTES:
        text = f"only {free / 1e9:.1f} GB are free for {directory}"
        remedy = "free some space: peers' models are stored here until they are merged"
        yield warn("disk", FindingCode.LOW_DISK_SPACE, text, remedy, about=about)
    else:
        yield ok("disk", f"{free / 1e9:.1f} GB are free for {directory}", about=about)
