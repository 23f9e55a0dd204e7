"""Describe the directories that a recipe has left, and pack them.

Commands only see copies, so a specimen stays as its program left it, with SQLite's `-wal` files.
"""

import base64
import json
import shutil
import tarfile
from collections.abc import Iterable
from pathlib import Path

from tools.specimens.workshop import Document, Workshop

EXPECTED = "expected"
COPY = "copy"
LOCK_FILE = "lock"  # Names the host.
LOG_FILE = "node.log"  # Is emptied but stays, because it marks the directory of a script.
CHECKPOINT_KEYS = ("number", "steps", "age", "sequence")


def describe(shop: Workshop, name: str, member: Document) -> Document:
    """Return a member's part of the manifest, and export its models to `expected/`."""
    description = {"data_dir": name} | member
    if description["data_dir"] is None:
        return description | {"runs": []}
    data_dir = shop.directory / description["data_dir"]
    if (budget := data_dir / "privacy.txt").exists():
        description["privacy"] = _read_record(budget)
    shutil.copytree(data_dir, shop.directory / COPY, ignore=shutil.ignore_patterns("*.sock"))
    runs = sorted(path.parent for path in data_dir.glob("runs/*/run.json"))
    description["runs"] = [_describe_run(shop, name, run) for run in runs]
    shutil.rmtree(shop.directory / COPY)
    return description


def _describe_run(shop: Workshop, name: str, directory: Path) -> Document:
    record = _read_record(directory / "run.json")
    description = {
        "directory": directory.name,
        "id": base64.b64decode(record["id"]).hex(),
        "swarm_id": base64.b64decode(record["swarm_id"]).hex(),
        "record": record,
    }
    exports = Path(EXPECTED, name, directory.name)
    (shop.directory / exports).mkdir(parents=True)

    def export(stem: str, *options: str) -> str:
        path = str(exports / f"{stem}.safetensors")
        shop.command(COPY, "export", path, "--run", directory.name, *options)
        return path

    if notes := sorted(directory.glob("checkpoints/*.note")):
        note = _read_record(notes[-1])
        description["checkpoint"] = {key: note[key] for key in CHECKPOINT_KEYS}
        description["export"] = export("latest")
    numbers = sorted(path.stem for path in directory.glob("models/[0-9]*.safetensors"))
    description["dated"] = {each: export(f"dated-{each}", "--dated", each) for each in numbers}
    return description


def _read_record(path: Path) -> Document:
    """Return the JSON object that precedes a file's checksum."""
    record, _ = json.JSONDecoder().raw_decode(path.read_text("utf-8"))
    return dict(record)


def pack(directory: Path, members: Iterable[str], path: Path) -> None:
    """Write the members' directories and `expected/` to an archive."""
    with tarfile.open(path, "w:xz", format=tarfile.GNU_FORMAT) as archive:
        for name in (*members, EXPECTED):
            if (directory / name).exists():
                archive.add(directory / name, name, filter=_without_machine)


def _without_machine(entry: tarfile.TarInfo) -> tarfile.TarInfo | None:
    name = Path(entry.name).name
    if name == LOCK_FILE:
        return None
    if name == LOG_FILE:
        entry.size = 0
    return entry.replace(uid=0, gid=0, uname="", gname="", deep=False)
