"""The scenarios of the four source papers show what those papers claim."""

from __future__ import annotations

import os

import pytest
from typer.testing import CliRunner

import p2pnode
from p2pnode.cli import commands
from p2pnode.simulations.experiment.plan import make_plan
from p2pnode.simulations.scenarios.loading import read_file

# An arm, another that ends close to it, and a third that ends worse.
PAPERS = {
    "vanishing_variance": ("variance-corrected", "fedavg", "plain gossip"),
    "disaster": ("half lost, repair", "no loss", "half lost"),
    "modest": ("80 % gone", "MoDeST", "alone"),
    "just_one_byte": ("one byte", "float32", "one node"),
}


@pytest.mark.parametrize("name", PAPERS)
def test_both_sizes_have_an_arm_for_each_claim(name: str) -> None:
    small, full = (make_plan(read_file(name, full_size=size), {}) for size in (False, True))
    assert small.paper is not None
    assert small.paper.claims.keys() <= {arm.label for arm in full.arms}
    assert small.arms[0].scenarios[0].nodes < full.arms[0].scenarios[0].nodes


@pytest.mark.long
def test_command_draws_the_curves_and_prints_the_claims() -> None:
    tiny = ["--set=task=digits", "--set=nodes=6", "--set=seconds=12"]
    done = CliRunner().invoke(commands.application(), ["simulate", "vanishing_variance", *tiny])
    assert done.exit_code == 0, done.output
    assert "┤" in done.stdout
    assert any("%" in line and "plateau" in line for line in done.stdout.splitlines())


@pytest.mark.long
@pytest.mark.timeout(1800)
@pytest.mark.skipif("P2PNODE_DATA" not in os.environ, reason="needs Fashion-MNIST in P2PNODE_DATA")
@pytest.mark.parametrize("name", PAPERS)
def test_claim_holds(name: str) -> None:
    seeds = 3 if name == "disaster" else 1  # The seed decides whose data is lost.
    means = {
        row["arm"]: row["mean"] for row in p2pnode.simulate(scenario=name, seeds=seeds).summary
    }
    ours, close, worse = (means[arm] for arm in PAPERS[name])
    assert ours > close - 0.04
    assert ours > worse + 0.01
