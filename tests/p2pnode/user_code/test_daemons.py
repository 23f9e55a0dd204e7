"""Real daemons run a merge rule and a mode from the user's own files."""

from contextlib import closing
from pathlib import Path

import pytest

from p2pnode.config.invitation import decode
from p2pnode.config.swarm_mode import MODELS_MODE
from tests.project.house_rules import ROOT
from tests.support.forked_daemons import ForkedDaemon
from tests.support.waiting import wait_for

pytestmark = pytest.mark.long

RULE = """
class Counting(Median):
    def __init__(self, path):
        self.path = path
        self.merges = 0

    def merge(self, *arguments):
        self.merges += 1
        if self.merges > 5:
            self.path.touch()
        return super().merge(*arguments)
"""


@pytest.mark.parametrize("mode", ["auto", "examples/research/random_walk.py:RandomWalk"])
def test_two_daemons_run_the_users_code(mode: str, tmp_path: Path) -> None:
    (tmp_path / "rule.py").write_text((ROOT / "examples/research/median.py").read_text() + RULE)
    marks = [tmp_path / "first-merges", tmp_path / "second-merges"]
    rules = [f"{tmp_path}/rule.py:Counting(Path('{mark}'))" for mark in marks]
    with closing(ForkedDaemon(tmp_path / "a", mode=mode, merge=rules[0])) as first:
        invitation = first.wait_ready()
        assert decode(invitation).swarm_mode == MODELS_MODE, "it names no code"
        second = ForkedDaemon(
            tmp_path / "b", mode=mode, merge=rules[1], join=[invitation], shard_index=1
        )
        with closing(second):
            second.wait_ready()
            wait_for(lambda: all(mark.exists() for mark in marks), "merges", timeout_s=120)
            assert second.status()["mode"] == mode.replace("auto", "models")
