"""Follow the log of a training loop's node, for the warnings that are events and not alerts."""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import Path

from p2pnode.monitoring.alerts import AlertCode, Severity

READ_BYTES_MAX = 1 << 20  # Per call. A debug log grows far more slowly.

# The format is that of `cli.log_handler`. The `peer-faults` alert summarizes peers' faults.
_WARNING = re.compile(
    r"[\d-]+ [\d:,]+ (?P<level>WARNING|ERROR|CRITICAL) (?!PEER_FAULT )(?P<text>.*)"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class LoggedWarning:
    """The first line of a warning or an error. `code` is set if the line reports an alert."""

    severity: Severity
    text: str
    code: AlertCode | None


class NodeLog:
    """Reads what is appended to the file at `path`, beginning at the byte `offset`."""

    def __init__(self, path: Path, offset: int) -> None:
        self.path = path
        self._offset = offset

    def read_warnings(self) -> list[LoggedWarning]:
        """Return the warnings and errors since the previous call."""
        try:
            with self.path.open("rb") as file:
                file.seek(self._offset)
                data = file.read(READ_BYTES_MAX)
        except OSError:
            return []
        if len(data) < READ_BYTES_MAX:  # The last line may be incomplete.
            data = data[: data.rfind(b"\n") + 1]
        self._offset += len(data)
        matches = map(_WARNING.fullmatch, data.decode("utf-8", "replace").split("\n"))
        return [_parse(match["level"], match["text"]) for match in matches if match]


def _parse(level: str, text: str) -> LoggedWarning:
    return LoggedWarning(
        severity=Severity.WARNING if level == "WARNING" else Severity.ERROR,
        text=text,
        code=next((code for code in AlertCode if text.endswith(f"[{code}]")), None),
    )
