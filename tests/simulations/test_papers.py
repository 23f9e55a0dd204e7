"""The scenarios of the four source papers. `python -m benchmarks claims` checks their results."""

import pytest
from typer.testing import CliRunner

from p2pnode.cli import commands
from p2pnode.simulations.experiment.plan import make_plan
from p2pnode.simulations.scenarios.loading import read_file


@pytest.mark.parametrize("name", ["vanishing_variance", "disaster", "modest", "just_one_byte"])
def test_both_sizes_have_an_arm_for_each_claim(name: str) -> None:
    small, full = (make_plan(read_file(name, full_size=size), {}) for size in (False, True))
    assert small.paper is not None
    assert small.paper.claims.keys() <= {arm.label for arm in full.arms}
    assert small.arms[0].scenarios[0].nodes < full.arms[0].scenarios[0].nodes


@pytest.mark.long
@pytest.mark.usefixtures("without_workers")
def test_command_draws_the_curves_and_prints_the_claims() -> None:
    tiny = ["--set=task=digits", "--set=nodes=6", "--set=seconds=12"]
    done = CliRunner().invoke(commands.application(), ["simulate", "vanishing_variance", *tiny])
    assert done.exit_code == 0, done.output
    assert "Legend" in done.stdout
    assert any("%" in line and "plateau" in line for line in done.stdout.splitlines())
