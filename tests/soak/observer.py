"""A daemon that records offers and merges: `python -m tests.soak.observer JOURNAL run …`.

It observes the core's events and effects without changing them, and writes a journal with one JSON
line per received offer and per merge.
"""

from __future__ import annotations

import json
import sys
import threading
import time
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, Any

from p2pnode.protocols.api.effects import Effect, Merge
from p2pnode.protocols.api.events import Event, Frame
from p2pnode.protocols.errors import RemoteError
from p2pnode.protocols.wire.codec import decode
from p2pnode.protocols.wire.identity import peer_text
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.protocols.wire.messages import SignedOffer


def tap(journal: IO[str]) -> None:
    """Start recording every core in this process."""
    from p2pnode.protocols.core.core import Core

    handle = Core.handle

    def noted(self: Core, event: Event, now: float) -> list[Effect]:
        if isinstance(event, Frame) and event.data[1:2] == bytes([SignedOffer.TYPE]):
            _note_offer(journal, event.data)
        effects = handle(self, event, now)
        for effect in effects:
            if isinstance(effect, Merge):
                _line(journal, merged=[given.digest.hex() for given in effect.inputs])
        return effects

    Core.handle = noted  # type: ignore[method-assign]


def _note_offer(journal: IO[str], data: bytes) -> None:
    try:
        message = decode(data, LAPTOP)
    except RemoteError:
        return
    if isinstance(message, SignedOffer):
        offer = message.offer
        _line(
            journal,
            author=peer_text(offer.author),
            sequence=offer.sequence,
            age=offer.age,
            digest=offer.digest.hex(),
        )


def _line(journal: IO[str], **what: Any) -> None:
    journal.write(json.dumps({"at": round(time.monotonic(), 3), **what}) + "\n")
    journal.flush()


@dataclass(frozen=True, slots=True)
class Heard:
    """An offer, and the monotonic time at which it first arrived."""

    at: float
    author: str
    sequence: int
    age: int


@dataclass
class Journal:
    """The journal so far. `read` continues where it last stopped."""

    path: Path
    # Digests by author and sequence.
    told: dict[tuple[str, int], set[str]] = field(default_factory=lambda: defaultdict(set))
    # The highest sequence number of each author.
    latest: dict[str, int] = field(default_factory=dict)
    # The first offer of each sequence number, by digest.
    heard: dict[str, list[Heard]] = field(default_factory=lambda: defaultdict(list))
    # The time and the input digest of each merge.
    merges: list[tuple[float, str]] = field(default_factory=list)
    _at: int = 0
    _lock: threading.Lock = field(default_factory=threading.Lock)

    def read(self) -> Journal:
        """Read all new lines and return self. This is thread-safe."""
        with self._lock:
            self._go_on()
        return self

    def _go_on(self) -> None:
        if not self.path.exists():
            return
        with self.path.open("rb") as file:
            file.seek(self._at)
            text = file.read()
        whole = text.rfind(b"\n") + 1
        self._at += whole
        for line in text[:whole].splitlines():
            self._take(json.loads(line))

    def _take(self, line: dict[str, Any]) -> None:
        if "merged" in line:
            self.merges += [(line["at"], digest) for digest in line["merged"]]
            return
        author = line["author"]
        sequence = line["sequence"]
        digest = line["digest"]
        if digest not in self.told[author, sequence]:
            self.told[author, sequence].add(digest)
            self.heard[digest].append(Heard(line["at"], author, sequence, line["age"]))
        self.latest[author] = max(self.latest.get(author, 0), sequence)

    @property
    def reused(self) -> list[tuple[str, int]]:
        """Return the sequence numbers that were used for two different offers."""
        return [key for key, digests in self.told.items() if len(digests) > 1]

    def wrong_merges(self, age_s_max: float) -> list[str]:
        """Return merged models that were too old, never offered, or not newer than the last one.

        The last one is the same author's previously merged model.
        """
        found = []
        newest = dict[str, int]()
        for at, digest in self.merges:
            offers = self.heard.get(digest, [])
            fresh = [offer for offer in offers if at - offer.at <= age_s_max]
            newer = [offer for offer in fresh if offer.sequence > newest.get(offer.author, -1)]
            if newer:
                newest[newer[-1].author] = newer[-1].sequence
                continue
            what = (
                "was too old"
                if offers and not fresh
                else "is no news"
                if offers
                else "was never offered"
            )
            found.append(
                f"{digest[:12]} {what}: "
                f"{[(offer.author[-8:], offer.sequence, round(at - offer.at)) for offer in offers]}"
            )
        return found


def main(journal: str, run: Callable[[], None]) -> None:
    """Run a daemon with recording enabled."""
    with open(journal, "a", encoding="utf-8") as file:
        tap(file)
        run()


if __name__ == "__main__":
    from tests.soak.launch import main as p2pnode

    path = sys.argv.pop(1)
    main(path, p2pnode)
