"""Prepare a node's data directory, and keep its private key there.

Only the owner may access the directory and the keys. This module never overwrites a key.
"""

import contextlib
import logging
import os
import secrets
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

from p2pnode.config.loading import CONFIG_FILE
from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.paths import exists
from p2pnode.protocols.wire.identity import KEY_BYTES, Identity, peer_text
from p2pnode.storage.checksums import CHECKSUM_BYTES, compute_checksum
from p2pnode.storage.durable import DIRECTORY_MODE, write_atomically
from p2pnode.storage.permissions import is_private, restrict_directory, restrict_secrets

log = logging.getLogger(__name__)

NEW_RUN_HINT = "start a run with another name (--run, or run= in Python)"
SAME_RUN_HINT = "to train together, start all members with the same --run (run= in Python)"
KEY_FILE = "identity.key"
KEY_FILE_BYTES = KEY_BYTES + CHECKSUM_BYTES
SWARM_KEY_FILE = "swarm.key"
SECRET_FILES = (KEY_FILE, SWARM_KEY_FILE)
LOCK_FILE = "lock"
LOG_FILE = "node.log"  # The log of a training loop's node.
SOCKET_FILE = "control.sock"
BUDGET_FILE = "privacy.txt"  # The noisy steps that a differentially private node has ever taken.
BAN_FILE = "banned"  # The id of a swarm whose creator has told this member that it is banned.
SAMPLES_FILE = "samples.ring"
LAST_START_FILE = "last-start.json"
RUNS = "runs"  # Holds one directory per run, with the following files.
RUN_FILE = "run.json"
ROLLBACK_FILE = "rollback.json"
EPOCHS_FILE = "epochs"  # The number of epochs in a script's first plan.
CHOICES_FILE = "choices.json"  # The flags with which `p2pnode train` has begun the run.
INITIAL_WEIGHTS_FILE = "initial.safetensors"  # They never change once the run has begun.
METADATA_FILE = "metadata.safetensors"  # Their header, which a task needs to build its model.
# Initial values of the frozen parameters that a loop changes, such as a target network's.
FROZEN_FILE = "frozen.json"
LOCAL_MODEL_FILE = "local.safetensors"  # A loop's own final weights.
BASE_FILE = "base.safetensors"  # The weights into which an export merges a `SubspaceAdapter`.
ADAPTER_FILE = "adapter_config.json"  # The name that PEFT expects.
# Training loops without a `data_dir` use a directory per swarm in here, below the default one.
LOOPS = "loops"
# A directory is dedicated to a node if it holds only these entries, or a node's key.
_BEFORE_FIRST_START = frozenset(
    {
        CONFIG_FILE,
        LOOPS,
        LOCK_FILE,
        LOG_FILE,
        BUDGET_FILE,
        "lost+found",
    }
)
SOCKET_PATH_BYTES_MAX = 103  # The BSDs' sun_path without its terminator. Linux allows 107.


def loop_directories(directory: Path) -> list[Path]:
    """Return the data directories of the training loops below the default `directory`."""
    return sorted(key.parent for key in directory.glob(f"{LOOPS}/*/{KEY_FILE}"))


def prepare_directory(directory: Path, *, warn: Callable[[str], None] = log.warning) -> None:
    """Create `directory` with mode 0700, or make an existing one and its keys private.

    Args:
        directory: The data directory.
        warn: Reports that other users had access to a node's files.

    Raises:
        ConfigError: The directory is unusable, or other users keep their access to it.
    """
    try:
        directory.mkdir(mode=DIRECTORY_MODE, parents=True, exist_ok=True)
        names = {entry.name for entry in directory.iterdir()}
        if not is_private(directory):
            has_key = KEY_FILE in names
            restrict_directory(directory, is_dedicated=has_key or names <= _BEFORE_FIRST_START)
            if has_key:
                warn(f"other users had access to {directory}, as with fsGroup; it is private again")
        restrict_secrets(directory / name for name in SECRET_FILES)
    except OSError as error:
        raise unusable_directory(directory, error) from None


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


def unusable_directory(directory: Path, error: OSError) -> ConfigError:
    return ConfigError(
        f"data directory {directory} can't be used ({error.strerror})",
        "choose another data directory",
        code=ErrorCode.UNUSABLE_DATA_DIR,
        subject=str(directory),
    )


def _hide_secrets_from_git(directory: Path) -> None:
    """A data directory often lies in a repository."""
    path = directory / ".gitignore"
    with contextlib.suppress(OSError):  # The user's own file stays.
        path.touch(mode=0o600, exist_ok=False)
        path.write_text("".join(f"/{name}\n" for name in SECRET_FILES), "utf-8")


def load_seed(directory: Path) -> bytes:
    """Return the node's 32-byte Ed25519 seed, and generate it on first use.

    Raises:
        ConfigError: The key file is unreadable or damaged.
    """
    path = directory / KEY_FILE
    try:
        if not exists(path):
            write_seed(path, secrets.token_bytes(KEY_BYTES))
            restrict_secrets([path])
            _hide_secrets_from_git(directory)
        data = path.read_bytes()
    except OSError as error:
        raise unusable_directory(directory, error) from None
    try:
        return parse_seed(data)
    except ValueError as error:
        raise ConfigError(
            f"{path} {error}",
            "restore it",
            "remove it to get a new identity",
            code=ErrorCode.DAMAGED_FILE,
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
