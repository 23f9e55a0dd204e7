"""No stored format changes without a new version, a migration and specimens."""

from dataclasses import fields
from hashlib import sha256

import pytest

from p2pnode import formats
from p2pnode.protocols.api.saved_state import FORMAT_VERSION, SavedState
from p2pnode.protocols.refit.result import ResultBody
from p2pnode.protocols.rounds.planned.saved import SavedProgress
from p2pnode.protocols.wire.messages import RollbackOrder, RunKind
from p2pnode.storage import upgrade
from p2pnode.storage.checkpoints import Checkpoint
from p2pnode.storage.database import TABLES
from p2pnode.storage.dated_models import Occasion
from p2pnode.storage.migrations import STEPS
from p2pnode.storage.runs import Run, RunEnd, RunState
from tests import golden
from tests.golden.shapes import field_counts
from tests.support.specimens import current, specimens

# Add a line for each new version of the data directory, and never replace one.
FINGERPRINTS = {4: "b78bcfb37ad72be5", 5: "8e2c684e8949b447"}

# These hold weights, and are checked when they are opened.
WEIGHTS = ("runs/*/*.safetensors", "runs/*/checkpoints/*.safetensors", "runs/*/models/*")
NOT_READ_BACK = (".gitignore", "node.log", "*.db-wal", "runs/*/*.db-wal", "runs/*/blobs/*")


def test_the_stored_records_are_those_of_their_version():
    versions = [each for each in vars(formats).values() if isinstance(each, formats.Format)]
    outside = (formats.CONFIG, formats.SCENARIO, formats.TABLE_MODEL)
    named = (Run, RollbackOrder, Checkpoint, SavedState)
    packed = (
        SavedProgress,
        golden.SetupRecord,
        golden.MeasuredPart,
        golden.Admission,
        golden.Ban,
        ResultBody,
    )
    shape = (
        [each for each in versions if each not in outside],
        FORMAT_VERSION,
        TABLES,
        [[field.name for field in fields(each)] for each in named],
        [list(field_counts(each)) for each in packed],
        [[(member.name, member.value) for member in each] for each in (RunState, RunEnd, RunKind)],
        list(Occasion.__members__),
    )
    fingerprint = sha256(repr(shape).encode()).hexdigest()[:16]
    assert FINGERPRINTS.get(formats.DATA_DIRECTORY.version) == fingerprint, (
        "a stored format has changed: follow 'Changing a stored format' in CONTRIBUTING.md"
    )


@pytest.mark.parametrize("pattern", upgrade.DOCUMENTS)
def test_each_older_version_of_a_document_has_a_migration(pattern):
    stored_format = upgrade.DOCUMENTS[pattern].format
    first = 2 if stored_format is formats.SWARM_KEYS else 1  # Its version 1 was never released.
    assert all((stored_format, version) in STEPS for version in range(first, stored_format.version))


def test_the_current_version_has_every_kind_of_specimen():
    assert {current(each.name) for each in specimens("*")} <= set(specimens("*"))


@pytest.mark.slow
def test_each_stored_file_has_a_format(tmp_path):
    patterns = [*upgrade.DATABASES, *upgrade.DOCUMENTS, *upgrade.OTHER_FILES, "config.toml"]
    for name in {each.name for each in specimens("*")}:
        place = current(name).unpack(tmp_path / name)
        for member in current(name).nodes:
            directory = place / member["data_dir"]
            known = {
                path
                for each in (*patterns, *WEIGHTS, *NOT_READ_BACK)
                for path in directory.glob(each)
            }
            assert set(filter(type(directory).is_file, directory.rglob("*"))) <= known
