"""Records the offers that a daemon receives and the models that it merges, and checks them."""

import json
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from p2pnode.protocols.api.effects import Effect, Merge
from p2pnode.protocols.api.events import Event, Frame
from p2pnode.protocols.core.core import Core
from p2pnode.protocols.wire.codec import decode
from p2pnode.protocols.wire.identity import peer_text
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.protocols.wire.messages import SignedOffer


@dataclass(frozen=True)
class Journal:
    """A file with one JSON line per offer and per merged model, with its monotonic time."""

    path: Path

    def record_cores(self) -> None:
        """Observe every core in this process, without changing its events or effects."""
        handle = Core.handle

        def handle_and_record(core: Core, event: Event, now: float) -> list[Effect]:
            if isinstance(event, Frame) and event.data[1:2] == bytes([SignedOffer.TYPE]):
                offer = decode(event.data, LAPTOP).offer
                author = peer_text(offer.author)
                self._append("offer", offer.digest, author=author, sequence=offer.sequence)
            effects = handle(core, event, now)
            for effect in effects:
                if isinstance(effect, Merge):
                    for model in effect.inputs:
                        self._append("merge", model.digest)
            return effects

        self.path.touch()
        Core.handle = handle_and_record  # type: ignore[method-assign]

    def _append(self, kind: str, digest: bytes, **fields: object) -> None:
        row = {"kind": kind, "at": time.monotonic(), "digest": digest.hex(), **fields}
        with self.path.open("a") as file:
            file.write(json.dumps(row) + "\n")

    def _rows(self, kind: str) -> list[dict[str, Any]]:
        complete_lines = self.path.read_text().split("\n")[:-1]
        return [row for row in map(json.loads, complete_lines) if row["kind"] == kind]

    def offers(self) -> list[dict[str, Any]]:
        """Return each offer's first arrival. Fail if an author used a number for two models."""
        offers: dict[tuple[str, int], dict[str, Any]] = {}
        for row in self._rows("offer"):
            first = offers.setdefault((row["author"], row["sequence"]), row)
            assert first["digest"] == row["digest"], (first, row)
        return list(offers.values())

    def sequences(self, author: str, *, since: float = 0.0) -> list[int]:
        """Return the numbers of an author's offers that first arrived after `since`."""
        recent = [offer for offer in self.offers() if offer["at"] > since]
        return [offer["sequence"] for offer in recent if offer["author"] == author]

    def check_merges(self) -> None:
        """Each merged model must have a fresh offer, which is newer than its author's last."""
        merges = self._rows("merge")
        offers: dict[str, list[dict[str, Any]]] = {}
        for offer in self.offers():
            offers.setdefault(offer["digest"], []).append(offer)
        last_merged: dict[str, int] = {}
        for merge in merges:
            valid = [
                offer
                for offer in offers[merge["digest"]]
                if merge["at"] - offer["at"] <= LAPTOP.offer_age_s_max
                and offer["sequence"] > last_merged.get(offer["author"], -1)
            ]
            assert valid, (merge, offers[merge["digest"]])
            last_merged[valid[-1]["author"]] = valid[-1]["sequence"]
