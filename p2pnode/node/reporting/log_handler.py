"""Write the daemon's log to stderr without ever blocking.

A pipe that nobody reads, or a terminal after Ctrl-S, would otherwise stop the whole node.
"""

import logging
import os
import queue
import threading
import time

from p2pnode.errors import redact

QUEUED_LINES_MAX = 1000  # About 200 kB.
FLUSH_S_MAX = 0.5  # Time for the last lines when the process ends.
CONTINUATION = "  | "  # Not only spaces, which log readers may strip.


def log_to_stderr(level: str) -> None:
    """Log p2pnode's records from `level` on, and the warnings of libraries."""
    logging.basicConfig(handlers=[StderrHandler()], level=logging.WARNING)
    logging.getLogger("p2pnode").setLevel(level.upper())


class LineFormatter(logging.Formatter):
    """Formats a record so that no part of it can pass for another record.

    Exceptions of libraries can contain a peer's text. Control characters are therefore escaped, and
    each further line begins with `CONTINUATION`.
    """

    def __init__(self) -> None:
        super().__init__("%(asctime)s %(levelname)s %(message)s")

    def format(self, record: logging.LogRecord) -> str:
        """Return the record's lines, with invitations removed."""
        lines = redact(super().format(record)).split("\n")
        return f"\n{CONTINUATION}".join(map(_escape, lines))


def _escape(line: str) -> str:
    return "".join(letter if letter.isprintable() else repr(letter)[1:-1] for letter in line)


class StderrHandler(logging.Handler):
    """Writes log lines to stderr in a thread of its own, with invitations removed."""

    def __init__(self) -> None:
        super().__init__()
        self.setFormatter(LineFormatter())
        self._dropped = 0
        self._queue: queue.Queue[str] = queue.Queue(QUEUED_LINES_MAX)
        threading.Thread(target=self._write_forever, name="log", daemon=True).start()

    def emit(self, record: logging.LogRecord) -> None:
        """Queue a line, or drop it when the queue is full. Never waits."""
        lost = f" ({self._dropped} lines before this one were lost)" if self._dropped else ""
        try:
            self._queue.put_nowait(self.format(record) + lost)
            self._dropped = 0
        except queue.Full:
            self._dropped += 1

    def flush(self) -> None:
        """Wait for the last lines when the process ends."""
        end = time.monotonic() + FLUSH_S_MAX
        while self._queue.unfinished_tasks and time.monotonic() < end:
            time.sleep(0.005)

    def _write_forever(self) -> None:
        while True:
            data = self._queue.get().encode(errors="replace") + b"\n"
            try:
                while data:
                    data = data[os.write(2, data) :]
            except OSError:  # A full disk or a closed pipe.
                pass
            self._queue.task_done()
