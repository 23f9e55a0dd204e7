"""The flags with which recipes choose a run."""

from dataclasses import replace
from pathlib import Path

import pytest

from p2pnode.cli.recipes.run_flags import RunFlags
from p2pnode.config.config import Config
from p2pnode.storage.runs import RunEnd, RunState, create_run, save_run


@pytest.mark.parametrize(
    ("name", "continues", "is_resumed", "printed"),
    [
        ("", False, False, "a.csv"),
        ("", True, True, "--continue a.csv"),
        ("fold 1", False, True, "--run 'fold 1' a.csv"),
        ("fold-2", True, False, "--run fold-2 a.csv"),
    ],
)
def test_partners_get_the_flags_that_lead_into_the_same_run(
    tmp_path: Path, name: str, continues: bool, is_resumed: bool, printed: str
) -> None:
    for earlier, end in (("", RunEnd.LEFT), ("fold 1", RunEnd.NONE)):
        run = create_run(tmp_path, name=earlier, run_id=earlier.encode(), swarm_id=b"")
        save_run(replace(run, state=RunState.SHARED, end=end))
    flags = RunFlags.read(Config(data_dir=tmp_path, run=name), continues=continues)
    assert (flags.resumed is not None) == is_resumed
    assert flags.partner_command("CODE", "a.csv") == f"p2pnode train CODE {printed}"
