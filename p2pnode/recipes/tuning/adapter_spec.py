"""The base model and adapter that a swarm tunes.

The creator chooses them. They reach the other members in the metadata of the swarm's initial
weights, so they are untrusted input.
"""

from __future__ import annotations

import asyncio
import json
import time
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from p2pnode.config.config import Config
from p2pnode.config.invitation import decode
from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.loop.joining import TIMEOUT_S
from p2pnode.monitoring.alerts import REMINDER_S
from p2pnode.monitoring.doctor.invitations import read_targets
from p2pnode.monitoring.doctor.stopped import credentials
from p2pnode.network.access import key_file
from p2pnode.network.reach import describe_no_response
from p2pnode.notices import notify
from p2pnode.storage.directory import (
    INITIAL_WEIGHTS_FILE,
    SWARM_WEIGHTS_FILE,
    load_seed,
    prepare_directory,
)
from p2pnode.storage.safetensors import read_header

MAX_RANK = 256
FETCH_RETRY_DELAY_S = 10.0


@dataclass(frozen=True, slots=True)
class AdapterSpec:
    """Describes a LoRA adapter and its base model.

    Attributes:
        model: A model's name on the Hugging Face hub, or its directory.
        revision: The model's commit, or None for the latest.
        rank: The adapter's rank.
        layers: Names of the adapted layers, or None for all linear layers.
    """

    model: str
    revision: str | None = None
    rank: int = 8
    layers: list[str] | None = None


def read_adapter_spec(directory: Path) -> AdapterSpec | None:
    """Return the spec in a node's initial weights, or None if the node has none yet.

    Raises:
        ConfigError: The initial weights are not those of an adapter.
    """
    for name in (SWARM_WEIGHTS_FILE, INITIAL_WEIGHTS_FILE):
        if (directory / name).exists():
            return _parse_spec(directory / name)
    return None


def _parse_spec(path: Path) -> AdapterSpec:
    with suppress(ValueError, RecursionError):
        match json.loads(read_header(path).metadata.get("adapter", "")):
            case {
                "base_model_name_or_path": str(model),
                "revision": str() | None as revision,
                "r": int(rank),
                "target_modules": [*layers],
            }:
                names = [str(layer) for layer in layers]
                if 0 < rank <= MAX_RANK and f"{model}{revision}{''.join(names)}".isprintable():
                    return AdapterSpec(model, revision, rank, names)
    raise ConfigError(
        "this swarm doesn't tune a language model; join it as its members do, with `p2pnode run` "
        "or a script",
        code=ErrorCode.NOT_A_TUNING_SWARM,
    )


def fetch_adapter_spec(
    invitation: str, directory: Path, bootstrap: tuple[str, ...] = ()
) -> AdapterSpec:
    """Return the spec of the invitation's swarm. This waits for a member as long as `join`.

    Args:
        invitation: The invitation's text.
        directory: The node's data directory.
        bootstrap: The entry points of the public network, if the user has opted in.

    Raises:
        ConfigError: The invitation is unusable, `directory` belongs to another swarm, no member
            responds, or the swarm does not tune an adapter.
    """
    from p2pnode.network.libp2p.diagnostic_dial import DialIdentity
    from p2pnode.network.libp2p.initial_weights import fetch_initial_weights

    swarm_id = decode(invitation).swarm_id
    keyring = key_file.load(directory)
    if keyring and keyring.swarm_id != swarm_id:
        raise ConfigError(
            f"{directory.parent} belongs to another swarm; use another --out",
            code=ErrorCode.WRONG_SWARM,
            subject="--out",
        )
    if keyring and (stored := read_adapter_spec(directory)):
        return stored
    targets, findings = read_targets([invitation], None)
    for finding in findings:
        if finding.level == "fail":
            code = finding.code if isinstance(finding.code, ErrorCode) else ErrorCode.INVALID_VALUE
            raise ConfigError(f"{finding.text}; {finding.next}", code=code, subject="invitation")
    prepare_directory(directory)
    load_seed(directory)
    seed, admission, _ = credentials(directory, Config(data_dir=directory), None, targets)
    (directory / SWARM_WEIGHTS_FILE).unlink(missing_ok=True)  # It may be from another swarm.
    identity = DialIdentity(seed, b"", admission=admission, bootstrap=bootstrap)
    problem = describe_no_response(decode(invitation), uses_public_network=bool(bootstrap))
    deadline = time.monotonic() + TIMEOUT_S
    remind_at = 0.0
    while True:
        asyncio.run(fetch_initial_weights(identity, targets.addresses, directory))
        if (directory / SWARM_WEIGHTS_FILE).exists():
            break
        if time.monotonic() >= deadline:
            message = f"could not join within {TIMEOUT_S:g} s: {problem}"
            raise ConfigError(message, code=ErrorCode.JOIN_TIMED_OUT, subject="invitation")
        if time.monotonic() >= remind_at:
            notify(
                f"warning: not admitted yet: {problem}; or use the `p2pnode tune` line of any "
                "member who is online; see `p2pnode doctor INVITATION`"
            )
            remind_at = time.monotonic() + REMINDER_S
        time.sleep(FETCH_RETRY_DELAY_S)
    # Keep the node from fetching them again.
    (directory / SWARM_WEIGHTS_FILE).replace(directory / INITIAL_WEIGHTS_FILE)
    spec = read_adapter_spec(directory)
    assert spec is not None, "the file has just been written"
    return spec
