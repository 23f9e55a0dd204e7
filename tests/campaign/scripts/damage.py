"""Damage one file of a data directory. It is found by listing, so a new kind of file is hit too."""

import random
import re
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path

from p2pnode.storage.directory import SECRET_FILES

NUMBER_OR_HASH = re.compile(r"[0-9a-f]{32,}|[0-9]+")


class Harm(StrEnum):
    """What happens to a file."""

    FLIPPED = "flipped"
    TRUNCATED = "truncated"
    REMOVED = "removed"


@dataclass(frozen=True, slots=True, kw_only=True)
class Hit:
    """A file that was damaged.

    Attributes:
        kind: Its path in the data directory, with `*` for each number or hash.
        offset: Of the flipped byte, or of the first byte that is lost.
        content: What it held before.
    """

    path: Path
    kind: str
    harm: Harm
    offset: int
    content: bytes

    def __str__(self) -> str:
        place = (
            "" if self.harm is Harm.REMOVED else f" at {self.offset} of {len(self.content)} bytes"
        )
        return f"{self.path.name} {self.harm}{place}"

    def restore(self) -> None:
        self.path.write_bytes(self.content)


@dataclass(frozen=True, slots=True, kw_only=True)
class Damage:
    """Damage to a file that is yet to be written.

    Attributes:
        turn: Selects the kind of file. Consecutive values go through all kinds in a directory.
        seed: Selects the file of that kind, the harm and the byte.
    """

    turn: int
    seed: int

    def inflict(self, directory: Path) -> Hit:
        """Damage a file in the data directory of a node that is down."""
        rng = random.Random(self.seed)
        files = _files_by_kind(directory)
        kind = sorted(files)[self.turn % len(files)]
        path = rng.choice(files[kind])
        is_key = path.name in SECRET_FILES  # Without a key, this would be another member.
        harm = rng.choice([Harm.FLIPPED, Harm.TRUNCATED] if is_key else list(Harm))
        content = path.read_bytes()
        offset = 0 if harm is Harm.REMOVED else rng.randrange(len(content))
        match harm:
            case Harm.FLIPPED:
                flipped = bytearray(content)
                flipped[offset] ^= 1 << rng.randrange(8)
                path.write_bytes(flipped)
            case Harm.TRUNCATED:
                path.write_bytes(content[:offset])
            case Harm.REMOVED:
                path.unlink()
        return Hit(path=path, kind=kind, harm=harm, offset=offset, content=content)


def _files_by_kind(directory: Path) -> dict[str, list[Path]]:
    files: dict[str, list[Path]] = {}
    for path in sorted(directory.rglob("*")):
        if path.is_file() and path.stat().st_size:
            kind = NUMBER_OR_HASH.sub("*", path.relative_to(directory).as_posix())
            files.setdefault(kind, []).append(path)
    return files
