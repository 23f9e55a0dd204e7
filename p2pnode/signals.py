"""Decide which process obeys a signal that is sent to a whole job.

SLURM, systemd and container runtimes signal every process of a job, whatever its session. Only the
process that the user started may end because of that. Its helpers, such as the training process or
a loop's node, must outlive it, or its last steps could not be saved. They end when their parent
tells them to, or when it dies.
"""

import os
import signal
import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import partial


def _named(*names: str) -> tuple[int, ...]:
    """Return the signals that exist on this platform."""
    return tuple(getattr(signal, name) for name in names if hasattr(signal, name))


def _real_time_signals() -> range:
    if limits := _named("SIGRTMIN", "SIGRTMAX"):
        return range(limits[0], limits[1] + 1)
    return range(0)


STOP_SIGNALS = _named("SIGTERM", "SIGINT", "SIGHUP", "SIGQUIT")
# Schedulers announce the end of a job with a signal of the user's choice.
WARNING_SIGNALS = (
    *_named("SIGUSR1", "SIGUSR2", "SIGALRM", "SIGXCPU", "SIGPWR"),
    *_real_time_signals(),
)
JOB_SIGNALS = (*STOP_SIGNALS, *WARNING_SIGNALS)
# What a parent sends to one helper. No scheduler uses it.
PARENT_SIGNAL = getattr(signal, "SIGVTALRM", signal.SIGTERM)


def ignore(numbers: Iterable[int]) -> None:
    """Ignore these signals, here and in future child processes."""
    for number in numbers:
        signal.signal(number, signal.SIG_IGN)


def ignore_job_signals() -> None:
    """Make this process a helper, which leaves the job's signals to its parent."""
    ignore(JOB_SIGNALS)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, JOB_SIGNALS)


def keep_children_terminable() -> None:
    """Survive SIGTERM without passing that on, because `multiprocessing` ends workers with it."""
    signal.signal(signal.SIGTERM, lambda number, frame: None)
    signal.siginterrupt(signal.SIGTERM, False)
    os.register_at_fork(after_in_child=lambda: signal.signal(signal.SIGTERM, signal.SIG_DFL))
    # Until then, the inherited handler would swallow the signal.
    block = partial(signal.pthread_sigmask, signal.SIG_BLOCK, [signal.SIGTERM])
    unblock = partial(signal.pthread_sigmask, signal.SIG_UNBLOCK, [signal.SIGTERM])
    os.register_at_fork(before=block, after_in_parent=unblock, after_in_child=unblock)


@contextmanager
def starting_helper() -> Iterator[None]:
    """Protect a child that is started in this block until it calls `ignore_job_signals`."""
    previous = signal.pthread_sigmask(signal.SIG_BLOCK, JOB_SIGNALS)
    try:
        yield
    finally:
        signal.pthread_sigmask(signal.SIG_SETMASK, previous)


@contextmanager
def deferring_handlers() -> Iterator[None]:
    """Delay the program's signal handlers until the block ends.

    A handler may save the model or raise an exception, as Ctrl-C does, and must not find half a
    merge.
    """
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    caught: list[int] = []
    handlers = {
        number: signal.signal(number, lambda number, frame: caught.append(number))
        for number in JOB_SIGNALS
        if callable(signal.getsignal(number))
    }
    try:
        yield
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)
        for number in caught:
            signal.raise_signal(number)
