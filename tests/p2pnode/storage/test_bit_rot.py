"""D4: a flipped bit in a stored file never loads a wrong key or model.

Any flip that has an effect is detected and reported. The exception is a database: SQLite detects
damage to its structure, but not to the contents of a row. Such a row may be `forgotten` or
`altered` (an address, a date). That cannot admit a peer without the keys, which are in a separate
file.

By default, only a few bits are flipped per file. Set `P2PNODE_BIT_FLIPS=1000` for 1,000 per file.
"""

import os
import random
import shutil
from collections import Counter
from hashlib import sha256
from pathlib import Path
from typing import Any

import pytest

from p2pnode.errors import ConfigError
from p2pnode.network.access import key_file
from p2pnode.network.access.joining import load_roster
from p2pnode.node.persistence.recovery import recover
from p2pnode.protocols.membership.roster import Roster
from p2pnode.protocols.wire.identity import Identity, PeerId
from p2pnode.protocols.wire.limits import LAPTOP
from p2pnode.protocols.wire.messages import Contact
from p2pnode.storage.blobs import Blobs
from p2pnode.storage.database import LEDGER_FILE, STATE_FILE
from p2pnode.storage.store import Store
from tests.support.runs import open_store, run_directory
from tests.support.store_scenario import (
    OTHER,
    SCOPE,
    admission,
    checkpoint,
    first_day,
    log_runs,
    run_of,
    second_day,
)

FLIPS = int(os.environ.get("P2PNODE_BIT_FLIPS", "0"))
FEW = 3  # per file, by default
FOR_PEOPLE = {"lock"}  # nothing reads it
DATABASES = (STATE_FILE, LEDGER_FILE)

View = dict[str, Any]


def fill(store: Store) -> None:
    """Add another checkpoint and many database rows."""
    checkpoint(store, lambda *_: None)
    for database in (store._db, store.ledger._db):
        database.execute("PRAGMA wal_autocheckpoint = 40")
    us = Identity(store.seed)
    ring = key_file.load(store.directory)
    assert ring is not None
    for n in range(150):  # fills the pages with data that is read
        peer = PeerId(random.Random(n).randbytes(32))
        store.keep(admission(us, ring, peer))
        store.remember(
            [Contact(peer, (f"/ip4/192.0.2.{n}/tcp/4001", f"/ip6/2001:db8::{n}/tcp/4001"))],
            {peer: "/ip4/192.0.2.1/tcp/1"},
        )
        log_runs(store.ledger, (run_of(OTHER.peer, 256 + 100 * n, 100),), lambda *_: None)


def killed(directory: Path, quick: Path) -> Path:
    """A directory left by a killed process, with a write-ahead log that is not checkpointed."""
    directory.mkdir(mode=0o700)
    first_day(directory, lambda *_: None)
    store = second_day(directory, lambda *_: None)
    fill(store)
    copy = quick / "killed"
    shutil.copytree(directory, copy)
    store.close()
    return copy


def stopped(directory: Path, quick: Path) -> Path:
    """A directory after a clean stop."""
    killed(directory, quick)
    shutil.copytree(directory, quick / "stopped")
    return quick / "stopped"


def view(directory: Path) -> tuple[View, list[str]]:
    """Return everything that is read back, and the warnings. Raises ConfigError if refused."""
    store = open_store(directory)
    try:
        blobs = Blobs(run_directory(directory) / "blobs", 1 << 30)
        recover(store, blobs, LAPTOP)
        ring = key_file.load(directory)
        newest = store.checkpoints.newest
        roster = load_roster(store, ring) if ring else Roster()
        restored = store.ledger.load(SCOPE)
        found = {
            "seed": {store.seed},
            "keys": set(ring.keys) if ring else set(),
            "peers": set(store.peers()),
            "reached": set(
                store._db.execute("SELECT peer, address, via FROM peers WHERE reached > 0")
            ),
            "notes": {store.note("listen port")},
            "banned": set(roster.banned),
            "members": set(roster.members),
            "runs": set(restored.batches),
            "cut": set(restored.vector),
            "snapshot": {restored.ledger_checkpoint},
            "checkpoint": newest.number if newest else 0,
            "model": sha256(store.checkpoints.path(newest.number).read_bytes()).digest()
            if newest
            else b"",
        }
        return found, store.warnings
    finally:
        store.close()


def fate(
    whole: View, models: dict[int, bytes], directory: Path, quiet: list[str], *, may_forget: bool
) -> str:
    """Return `refused`, `noticed`, `no effect`, `forgotten`, or the wrong value that was loaded."""
    try:
        found, warnings = view(directory)
    except ConfigError:
        return "refused"
    if models.get(found["checkpoint"], b"") != found["model"]:
        return "WRONG: a model that isn't what was written"
    sets = [name for name, value in whole.items() if isinstance(value, set)]
    if wrong := [name for name in sets if not found[name] - {None} <= whole[name]]:
        return f"WRONG: {wrong}" if not may_forget or {"seed", "keys"} & set(wrong) else "altered"
    same = all(found[name] == whole[name] for name in (*sets, "checkpoint"))
    if [warning for warning in warnings if warning not in quiet]:
        return "noticed"
    if same:
        return "no effect"
    if may_forget:
        return "forgotten"
    return "WRONG: missing, and nothing was said"


@pytest.mark.quality
@pytest.mark.timeout(4 * 3600 if FLIPS else 300)
@pytest.mark.parametrize("left", [stopped, killed])
def test_flipped_bit_is_detected_or_has_no_effect(tmp_path: Path, quick: Path, left: Any) -> None:
    origin = left(tmp_path / "node", quick)
    place = quick / "node"
    for blob in origin.glob("blob-*"):  # part of the scenario, not of the store
        blob.unlink()
    shutil.copytree(origin, place)
    whole, quiet = view(place)
    shutil.rmtree(place)
    models = {
        int(path.stem): sha256(path.read_bytes()).digest()
        for path in (run_directory(origin) / "checkpoints").glob("*.safetensors")
    }
    rng = random.Random(5)
    fates: dict[str, Counter[str]] = {}
    for path in sorted(
        path for path in origin.rglob("*") if path.is_file() and path.name not in FOR_PEOPLE
    ):
        name = str(path.relative_to(origin))
        fates[name] = Counter()
        for _ in range(FLIPS or FEW):
            if not path.stat().st_size:
                continue
            shutil.copytree(origin, place)
            bit = rng.randrange(8 * path.stat().st_size)
            data = bytearray(path.read_bytes())
            data[bit // 8] ^= 1 << bit % 8
            (place / name).write_bytes(data)
            fates[name][
                fate(whole, models, place, quiet, may_forget=path.name.startswith(DATABASES))
            ] += 1
            shutil.rmtree(place)
    total = sum((counts for counts in fates.values()), Counter[str]())
    wrong = {
        name: counts
        for name, counts in fates.items()
        if any(fate.startswith("WRONG") for fate in counts)
    }
    print({name: dict(counts) for name, counts in fates.items()})
    assert not wrong, wrong
    assert total["noticed"] > total["no effect"] / 2
