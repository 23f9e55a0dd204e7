"""A bounded buffer of the frames and history rows that dashboard clients have yet to read.

Each client keeps its own cursor, so a slow client delays nothing: it skips to the newest frame.
The buffer is thread-safe, because a simulation fills it from its own thread.
"""

import json
import threading
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from itertools import chain
from typing import Any

MAX_ROWS = 6000  # About 1 MB. Beyond this, the longest curve is thinned out.
MAX_EVENTS = 50

JsonObject = Mapping[str, Any]


class StreamBuffer:
    """Frames and history rows, serialized once for all clients.

    Args:
        about: Constant metadata. A client that receives it discards everything that it has.
        max_frames: Number of frames to keep.
    """

    def __init__(self, about: JsonObject, *, max_frames: int = 1) -> None:
        self._about = _serialize(about)
        self._frames: deque[tuple[int, str]] = deque(maxlen=max_frames)
        self._curves: dict[str | None, list[tuple[int, str]]] = {}  # The rows, by node.
        self._events: deque[tuple[int, str]] = deque(maxlen=MAX_EVENTS)
        self._sequence = 1  # Of the newest item. A new client's cursor is 0.
        self._cleared_at = self._sequence
        self._lock = threading.Lock()

    def clear(self) -> None:
        """Discard all items, here and in the clients."""
        with self._lock:
            self._frames.clear()
            self._curves.clear()
            self._events.clear()
            self._sequence += 1
            self._cleared_at = self._sequence

    def add_frame(self, frame: JsonObject) -> None:
        """Add a frame, unless it equals the previous frame."""
        text = _serialize(frame)
        with self._lock:
            if not self._frames or self._frames[-1][1] != text:
                self._sequence += 1
                self._frames.append((self._sequence, text))

    def add_rows(self, rows: Iterable[JsonObject]) -> None:
        texts = [(row.get("id"), _serialize(row)) for row in rows]
        with self._lock:
            for node, text in texts:
                self._sequence += 1
                self._curves.setdefault(node, []).append((self._sequence, text))
            while sum(map(len, self._curves.values())) > MAX_ROWS:
                self._thin_longest_curve()

    def _thin_longest_curve(self) -> None:
        """Drop every second row of its older half, or the whole curve if that drops nothing."""
        node, curve = max(self._curves.items(), key=lambda item: len(item[1]))
        dropped = slice(1, len(curve) // 2, 2)
        if curve[dropped]:
            del curve[dropped]
        else:
            del self._curves[node]

    def add_events(self, rows: Sequence[JsonObject]) -> None:
        """Add rows of which only the newest matter. They never displace the points of a curve."""
        texts = [_serialize(row) for row in rows[-MAX_EVENTS:]]
        with self._lock:
            for text in texts:
                self._sequence += 1
                self._events.append((self._sequence, text))

    def read_since(self, cursor: int) -> tuple[int, str]:
        """Return a new cursor and the items after `cursor` as JSON, or "" if there are none."""
        with self._lock:
            if cursor == self._sequence:
                return cursor, ""
            frames = ",".join(text for sequence, text in self._frames if sequence > cursor)
            all_rows = chain(*self._curves.values(), self._events)
            rows = ",".join(text for sequence, text in all_rows if sequence > cursor)
            about = f'"about":{self._about},' if cursor < self._cleared_at else ""
            return self._sequence, f'{{{about}"frames":[{frames}],"rows":[{rows}]}}'


def without_none(values: JsonObject) -> dict[str, Any]:
    return {key: value for key, value in values.items() if value is not None}


def _serialize(values: JsonObject) -> str:
    return json.dumps(
        without_none(values), separators=(",", ":"), ensure_ascii=False, allow_nan=False
    )
