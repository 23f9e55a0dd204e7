"""Unpack the specimens in `tests/golden/specimens/`, whose README describes them."""

import json
import shutil
import tarfile
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path

import numpy as np
from safetensors.numpy import load_file

from p2pnode import Config, Node
from p2pnode.formats import DATA_DIRECTORY
from tests.support.memory_transport import MemoryTransport
from tests.support.threaded_trainer import ThreadedTrainer

SPECIMENS = Path(__file__).parents[1] / "golden" / "specimens"


@dataclass(frozen=True)
class Specimen:
    version: int
    name: str

    def __str__(self):
        return f"{self.version}/{self.name}"

    @property
    def members(self):
        return json.loads((SPECIMENS / f"{self}.json").read_bytes())["members"]

    @property
    def nodes(self):
        """The members whose data directory is kept. A table model needs none."""
        return [member for member in self.members.values() if member["data_dir"]]

    def unpack(self, place):
        """Put the members' directories and the programs into `place`, and return that."""
        with tarfile.open(SPECIMENS / f"{self}.tar.xz") as archive:
            archive.extractall(place, filter="tar")
        ignored = shutil.ignore_patterns("__pycache__")
        shutil.copytree(SPECIMENS / "programs", place, ignore=ignored, dirs_exist_ok=True)
        return place


def specimens(*patterns):
    """Return the specimens of all versions whose names match one of the patterns."""
    paths = sorted(path for each in patterns for path in SPECIMENS.glob(f"[0-9]*/{each}.json"))
    return [Specimen(int(path.parent.name), path.stem) for path in paths]


def current(name):
    return Specimen(DATA_DIRECTORY.version, name)


def files_in(directory):
    """Return the content of each file below `directory`, except for the lock."""
    paths = (path for path in directory.rglob("*") if path.is_file() and path.name != "lock")
    return {path.relative_to(directory): path.read_bytes() for path in paths}


def assert_same_model(path, expected, *, tolerance=0.0):
    found = load_file(path)
    assert found.keys() == load_file(expected).keys()
    for name, value in load_file(expected).items():
        np.testing.assert_allclose(found[name], value, rtol=0, atol=tolerance)


def later_today():
    """Return a value of the setting `active` with which a node takes no step now."""
    hour = (datetime.now().hour + 6) % 23
    return f"{hour:02d}:00-{hour + 1:02d}:00"


def resumed_node(place, member, network, **settings):
    """Return the node of a daemon's command line, in this process."""
    words = member["resume"][3:]
    options = dict(zip(words[::2], words[1::2], strict=True))
    config = Config(
        data_dir=place / member["data_dir"],
        name=options["--name"],
        shard_index=int(options.get("--shard-index", 0)),
        shard_count=int(options.get("--shard-count", 1)),
        mdns=False,
        upnp=False,
        threads=1,
        **settings,
    )
    return Node(
        config,
        f"{place}/{options['--task']}",
        transport=lambda seed, admission: MemoryTransport(network, seed, admission=admission),
        trainer=ThreadedTrainer,
    )
