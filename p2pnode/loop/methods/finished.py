"""Give a script that returns to a finished run the model with which it has finished.

Nothing in the run's directory changes, so a requeued job can't replace that model. All ranks call
these functions.
"""

from contextlib import suppress
from dataclasses import replace

import msgspec

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.learning.digest import weights_digest
from p2pnode.learning.files.checkpoint_file import ENDING_STATE_KEY, CheckpointFile
from p2pnode.loop.member import Member
from p2pnode.loop.outcome import Outcome, OutcomeReason
from p2pnode.notices import notify, printable
from p2pnode.protocols.rounds.planned.status import Contribution
from p2pnode.storage.checkpoints import checkpoint_path
from p2pnode.storage.runs import TRAIN_AGAIN_HINT, Run, RunEnd, last_checkpoint
from p2pnode.storage.safetensors import read_header


def load_final_model(member: Member) -> Outcome:
    """Load the final weights and buffers, and return the outcome that the run has had.

    Raises:
        ConfigError: The final model was not saved, or is damaged.
    """
    loop = member.loop
    checkpoint: CheckpointFile | None = None

    def open_checkpoint() -> tuple[Outcome, int]:
        nonlocal checkpoint
        run = member.run
        checkpoint = _open_final_checkpoint(run)
        return _read_outcome(run, checkpoint), run.final_steps

    outcome, final_steps = member.waiting.on_rank_zero(open_checkpoint, tuple[Outcome, int])
    loop.load_final(checkpoint, steps=member.arguments.plan or final_steps)
    member.finish()
    outcome = replace(outcome, digest=weights_digest(loop.end()))
    if checkpoint is not None:
        notify(
            printable(f"the run '{member.run.label}' is finished, so the model holds its result"),
            TRAIN_AGAIN_HINT,
        )
    return outcome


def serve_if_asked(member: Member) -> None:
    """With the setting `serve`, keep the node online until a person stops it."""

    def serve() -> None:
        if member.node is not None and member.node.settings.serve:
            notify("serving the final model to members that have missed the end", "Ctrl-C stops")
            member.waiting.until(lambda: False)

    member.waiting.on_rank_zero(serve, None)


def _open_final_checkpoint(run: Run) -> CheckpointFile:
    with suppress(OSError):
        checkpoint = CheckpointFile(checkpoint_path(run.directory, last_checkpoint(run)))
        if ENDING_STATE_KEY in checkpoint.state:
            return checkpoint
    raise ConfigError(
        f"the run '{run.label}' is finished, but its final model is damaged, or was not saved",
        "get it from another member with `p2pnode export`",
        TRAIN_AGAIN_HINT,
        code=ErrorCode.DAMAGED_FILE,
        subject=str(run.directory),
    )


def _read_outcome(run: Run, checkpoint: CheckpointFile) -> Outcome:
    members = read_header(checkpoint.path).metadata.get("members", "[]")
    return Outcome(
        reason=OutcomeReason[checkpoint.state[ENDING_STATE_KEY]],
        run_id=run.id.hex(),
        run_name=run.name,
        members=msgspec.json.decode(members, type=tuple[Contribution, ...]),
        is_final=run.end is RunEnd.FINAL,
    )
