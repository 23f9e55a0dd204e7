"""Order a rollback in the creator's data directory; see `protocols.membership.rollback`.

This only adds files, so it needs no lock. A running node finds the order within a second.
"""

import secrets
import shutil
from dataclasses import replace
from pathlib import Path

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.learning.files.initial_weights import write_replaced_weights
from p2pnode.network.access import key_file
from p2pnode.protocols.membership.rollback import sign_rollback
from p2pnode.protocols.wire.identity import Identity
from p2pnode.protocols.wire.messages import FINISHED_RUNS_MAX, RUN_BYTES, RollbackOrder
from p2pnode.storage.directory import INITIAL_WEIGHTS_FILE, NEW_RUN_HINT, load_seed
from p2pnode.storage.metadata import has_adapter
from p2pnode.storage.runs import (
    Run,
    create_run,
    has_intact_weights,
    read_rollback,
    read_runs,
    save_rollback,
    save_run,
)

DATED_HINT = (
    "give the number of a dated model, or a file from the directory `models` of any member's run; "
    "an export has its adapter merged"
)


def order_rollback(data_dir: Path, model: Path) -> Run:
    """Replace the latest run with one that starts from an exported model, and return that run.

    Raises:
        ConfigError: This member is not the creator, or the model is not one of that run.
        DiskError, OSError: The new run can't be written.
    """
    keyring = key_file.load(data_dir)
    if keyring is None or not keyring.created:
        raise ConfigError(
            "only the creator of an invitation-only swarm can roll it back",
            "send it an exported model",
            f"load the model in your task and have all members {NEW_RUN_HINT}",
            code=ErrorCode.CREATOR_ONLY,
            subject="rollback",
        )
    old = read_runs(data_dir)[-1]
    if not has_intact_weights(old):
        raise ConfigError(
            f"{old.directory / INITIAL_WEIGHTS_FILE} is damaged",
            "restart the node, which fetches that file from a member",
            code=ErrorCode.DAMAGED_FILE,
        )
    replaces = (*read_rollback(old).replaces, old.id)[-FINISHED_RUNS_MAX:]
    run_id = secrets.token_bytes(RUN_BYTES)
    new = create_run(data_dir, name=old.name, run_id=run_id, swarm_id=old.swarm_id)
    try:
        digest = write_replaced_weights(
            old.directory / INITIAL_WEIGHTS_FILE, model, new.directory / INITIAL_WEIGHTS_FILE
        )
    except (OSError, ValueError) as error:
        shutil.rmtree(new.directory)
        raise ConfigError(
            f"can't roll back to {model}: {error}",
            DATED_HINT if has_adapter(old.directory) else "give a model from `p2pnode export`",
            code=ErrorCode.INVALID_VALUE,
            subject=str(model),
        ) from None
    creator = Identity(load_seed(data_dir))
    order = sign_rollback(creator, old.swarm_id, RollbackOrder(new.id, replaces, digest))
    new = replace(new, state=old.state, kind=old.kind, order=old.order + 1, initial_digest=digest)
    save_rollback(new, order)
    save_run(new)
    save_rollback(old, order)
    return new
