"""Errors of a trainer, as the node sees them."""

import logging

from p2pnode.errors import ErrorCode, P2PNodeError, split_hints


class TrainerError(P2PNodeError):
    """The trainer could not carry out a request. The message may end with its traceback."""

    def __init__(
        self,
        message: str,
        *hints: str,
        code: ErrorCode = ErrorCode.TRAINER_FAILED,
        subject: str | None = None,
    ) -> None:
        super().__init__(message, *hints, code=code, subject=subject)


class LoopEnded(TrainerError):
    """The user's training loop ended during a request. The node is not at fault."""

    def __init__(self, message: str) -> None:
        super().__init__(message, code=ErrorCode.TRAINER_STOPPED)


class SumLost(TrainerError):
    """A new process has only the ledger checkpoint, so a request on the sum was not carried out."""

    def __init__(self) -> None:
        super().__init__("the shared model is back at its last checkpoint after a crash")


def log_level_for(error: BaseException) -> int:
    """Return the level at which to log a failed request."""
    return logging.INFO if isinstance(error, LoopEnded) else logging.ERROR


def last_line(error: object) -> str:
    """Return the last line of an error's text. In a traceback, that line names the error."""
    lines = split_hints(str(error))[0].strip().splitlines()
    return lines[-1].strip() if lines else "no reason given"
