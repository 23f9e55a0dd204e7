"""Scenarios as people write them, and the command that runs them."""

from __future__ import annotations

import csv
import json
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from importlib.util import find_spec
from itertools import product
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from p2pnode.cli import commands, main, render
from p2pnode.cli.plot import check_file
from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.simulations import cluster
from p2pnode.simulations.errors import ProcessLost
from p2pnode.simulations.scenarios.loading import build, load, read_sweep, shipped
from p2pnode.simulations.simulation import Simulation, run

ROOT = Path(__file__).resolve().parents[2]
KEYS = {
    "scenario",
    "seed",
    "trace_hash",
    "virtual_seconds",
    "wall_seconds",
    "nodes",
    "events",
    "messages",
    "bytes",
    "merges",
    "isolated",
    "violations",
    "series",
}
POINT_KEYS = {"t", "bytes", "steps", "accuracy_mean", "accuracy_min", "accuracy_max", "trigger"}

# --- scenarios ------------------------------------------------------------------------------------


def test_another_protocol_needs_no_word_about_the_encoding_of_models() -> None:
    assert load("quickstart", ["mode=sparse"]).encoding == "plain"
    assert load("quickstart", ["mode=modest"]).encoding == load("quickstart").encoding == "int8"
    with pytest.raises(ConfigError, match="encoding does nothing"):
        load("quickstart", ["mode=sparse", "encoding=int8"])


def test_shipped_scenarios_load() -> None:
    assert set(shipped()) >= {"quickstart", "vanishing_variance", "churn"}
    for name in shipped():
        assert load(name) == load(f"{name}.toml")
        assert load(name).name == name


def test_every_shipped_scenario_is_in_the_manual() -> None:
    manual = (ROOT / "docs" / "simulating.md").read_text("utf-8")
    missing = [name for name in shipped() if f"`{name}`" not in manual]
    assert not missing, (
        f"docs/simulating.md lacks {', '.join(missing)}; say under Scenarios what they show"
    )


def test_a_file_its_changes_and_its_seed(tmp_path: Path) -> None:
    path = tmp_path / "mine.toml"
    # As Windows saves it.
    path.write_text("\ufeffnodes = 9\nhidden = [8, 4]\n[limits]\nshuffle_s = 5\n", "utf-8")
    scenario = load(
        str(path),
        ["merge=FedAvg", "nodes=12", "alpha=0.3", "same_init=true", "limits.offers_max=7"],
        seed=4,
    )
    assert (scenario.name, scenario.nodes, scenario.hidden, scenario.merge) == (
        "mine",
        12,
        (8, 4),
        "FedAvg",
    )
    assert (scenario.alpha, scenario.same_init, scenario.seed) == (0.3, True, 4)
    limits = scenario.core_limits()
    assert (limits.shuffle_s, limits.offers_max) == (5.0, 7)


@pytest.mark.parametrize(
    ("changes", "sentence"),
    [
        (["node=3"], "no scenario key 'node' .did you mean 'nodes'"),
        (["nodes=many"], "nodes is 'many'; give a whole number"),
        (["nodes=2.5"], "give a whole number"),
        (["nodes=true"], "give a whole number"),
        (["loss=1.5"], "loss is 1.5; give one from 0 to 1"),
        (["loss=nan"], "give one from 0 to 1"),
        (["hidden=[3,0]"], "list of whole numbers above zero"),
        (["same_init=1"], "true or false"),
        (["topology=overlap"], "did you mean 'overlay'"),
        (["topology=ring", "leave_per_minute=0.1"], "set topology=overlay"),
        (["latency_ms_min=80"], "above latency_ms_max"),
        (["bootstraps=50"], "more bootstraps than nodes"),
        (["limits.shuffle=3"], "no limit 'shuffle' .did you mean 'shuffle_s'"),
        (["limits.shuffle_s=0"], "must be above zero"),
        (["limits.shuffle_s=fast"], "give a number"),
        (["wires.loss=1"], "only limits has keys of its own"),
        (["nodes"], "write key=value"),
        (["=3"], "write key=value"),
    ],
)
def test_a_wrong_scenario_is_told_in_a_sentence(changes: list[str], sentence: str) -> None:
    with pytest.raises(ConfigError, match=sentence) as caught:
        load("quickstart", changes)
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize(
    ("changes", "sentence"),
    [
        ({"merge": "FedAvrg"}, "there is no merge 'FedAvrg'"),
        ({"task": "digitz"}, "no built-in task"),
        ({"topology": "k_regular", "degree": 7, "nodes": 5}, "change degree or nodes"),
    ],
)
def test_what_only_shows_when_it_is_put_together_is_told_too(
    changes: dict[str, Any], sentence: str
) -> None:
    with pytest.raises(ConfigError, match=sentence):
        Simulation(build(changes))


def test_no_such_scenario(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"just_one_byte.*quickstart"):
        load("quickestart")
    broken = tmp_path / "broken.toml"
    broken.write_text("nodes = = 3")
    with pytest.raises(ConfigError, match="isn't TOML"):
        load(str(broken))
    broken.write_bytes(b"\xff\xfe")
    with pytest.raises(ConfigError, match="can't be read"):
        load(str(broken))


# --- the command ----------------------------------------------------------------------------------


@pytest.fixture
def here(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> Callable[..., tuple[object, str, str]]:
    """The same in this process: another takes seconds to import torch.

    Its exit status, stdout and stderr.
    """

    def run(*arguments: str) -> tuple[object, str, str]:
        monkeypatch.setattr(sys, "argv", ["p2pnode", "simulate", *arguments])
        with pytest.raises(SystemExit) as ended:
            main.main()
        return ended.value.code, *capsys.readouterr()

    return run


@pytest.fixture(scope="module")
def scenario_file(tmp_path_factory: pytest.TempPathFactory) -> str:
    path = tmp_path_factory.mktemp("scenarios") / "small.toml"
    path.write_text(
        "nodes = 4\n"
        "seconds = 6.0\n"
        "hidden = [8]\n"
        "lr = 0.1\n"
        "local_steps = 1\n"
        "cycle_s = 1.0\n"
        "grace_s = 4.0\n"
        "evaluate_s = 2.0\n"
    )
    return str(path)


def test_the_command_prints_one_document(
    scenario_file: str, here: Callable[..., tuple[object, str, str]]
) -> None:
    status, answer, rest = here(scenario_file, "--seed", "5", "--set", "nodes=5", "--json")
    assert (status, rest) == (0, "")
    document = json.loads(answer)
    assert set(document) >= KEYS
    assert (document["scenario"], document["seed"], document["nodes"], document["isolated"]) == (
        "small",
        5,
        5,
        0,
    )
    assert document["violations"] == []
    assert [set(point) for point in document["series"]] == [POINT_KEYS] * 4
    assert len(document["trace_hash"]) == 64


def test_it_shows_who_holds_which_samples(here: Callable[..., tuple[object, str, str]]) -> None:
    given = ("quickstart", "--show-split", "--set", "split=classes", "--set", "nodes=6")
    status, answer, rest = here(*given)
    assert (status, rest) == (0, "")
    first, *nodes, summary = answer.splitlines()
    assert first.split() == ["node", "samples", "classes", "0", "to", "9"]
    assert [node.split()[2].count("·") for node in nodes] == [8] * 6
    assert "6 nodes with " in summary
    assert "2.0 of 10 classes" in summary
    document = json.loads(here(*given, "--json")[1])
    assert sum(node["samples"] for node in document["nodes"]) == 1437
    assert all(sum(node["classes"].values()) == node["samples"] for node in document["nodes"])


SWEEP = "[sweep]\nmerge = ['FedAvg', 'DecDiff']\nalpha = [0.0, 0.5]\nseed = [1, 2]\n"


def test_a_sweep_is_lists_of_values(tmp_path: Path) -> None:
    path = tmp_path / "mine.toml"
    path.write_text("nodes = 3\n" + SWEEP)
    assert load(str(path)).nodes == 3
    assert read_sweep(str(path)) == {
        "merge": ["FedAvg", "DecDiff"],
        "alpha": ["0.0", "0.5"],
        "seed": ["1", "2"],
    }
    path.write_text("[sweep]\nseed = 3\n")
    with pytest.raises(ConfigError, match="give a list"):
        read_sweep(str(path))


@pytest.mark.long
def test_a_sweep_runs_every_combination_over_the_cores(
    scenario_file: str, here: Callable[..., tuple[object, str, str]], tmp_path: Path
) -> None:
    path = tmp_path / "sweep.toml"
    table = tmp_path / "series.csv"
    path.write_text(Path(scenario_file).read_text() + SWEEP)
    plot = tmp_path / "curves.png"
    drawn = ("--plot", str(plot)) if find_spec("matplotlib") else ()
    status, answer, rest = here(str(path), "--set", "nodes=3", "--out", str(table), *drawn)
    assert (status, rest) == (0, "")
    assert not drawn or plot.read_bytes().startswith(b"\x89PNG")
    rows = answer.splitlines()[1:5]
    assert [row.split()[:2] for row in rows] == [
        [f"merge={m}", f"alpha={a}"] for m in ("FedAvg", "DecDiff") for a in (0.0, 0.5)
    ]
    assert all("±" in row for row in rows)
    with table.open() as file:
        series = list(csv.DictReader(file))
    assert len(series) == 8 * 4, "four moments of each run"
    assert {(one["merge"], one["alpha"], one["seed"]) for one in series} == set(
        product(("FedAvg", "DecDiff"), ("0.0", "0.5"), "12")
    )
    alone = run(load(scenario_file, ["nodes=3", "merge=DecDiff", "alpha=0.5"], 2))
    told = json.loads(
        here(
            str(path),
            "--set",
            "nodes=3",
            "--compare",
            "merge=DecDiff",
            "--compare",
            "alpha=0.5",
            "--json",
        )[1]
    )
    assert [one["trace_hash"] for one in told["runs"]][1] == alone.trace_hash, (
        "a worker runs what one runs here"
    )


@pytest.mark.long
def test_values_to_compare_may_be_lists(
    scenario_file: str, here: Callable[..., tuple[object, str, str]]
) -> None:
    found = json.loads(
        here(scenario_file, "--set", "nodes=3", "--compare", "hidden=[8],[8, 4]", "--json")[1]
    )
    assert [run["parameters"] for run in found["runs"]] == [
        64 * 8 + 8 + 8 * 10 + 10,
        64 * 8 + 8 + 8 * 4 + 4 + 4 * 10 + 10,
    ]


@pytest.mark.long
def test_the_command_compares_draws_and_says_what_failed(
    scenario_file: str, here: Callable[..., tuple[object, str, str]], tmp_path: Path
) -> None:
    pytest.importorskip("matplotlib")
    plot = tmp_path / "curves.png"
    values = (
        "--compare",
        "merge=FedAvg,VarianceCorrected",
        "--set",
        "target_accuracy=1.0",
        "--plot",
        str(plot),
    )
    status, answer, rest = here(scenario_file, *values)
    assert status == 1
    assert answer.splitlines()[0].split()[:2] == ["run", "steps"]
    assert "merge=FedAvg: target at 6.000 s" in rest
    assert plot.read_bytes().startswith(b"\x89PNG")


def test_a_plot_without_matplotlib_says_how_to_get_it(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr("importlib.util.find_spec", lambda name: None)
    with pytest.raises(ConfigError, match=r"pip install matplotlib"):
        check_file(tmp_path / "curves.png")


def test_a_long_run_says_now_and_then_how_far_it_is(
    scenario_file: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(render, "PROGRESS_S", 0.0)
    done = CliRunner().invoke(commands.application(), ["simulate", scenario_file, "--json"])
    assert done.exit_code == 0, done.output
    assert json.loads(done.stdout)["scenario"] == "small", "the answer stays alone"
    assert "small: 3 of 6 virtual s\n" in done.stderr


def test_progress_is_told_only_when_there_is_some(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(render, "PROGRESS_S", 0.0)
    tell = render.progress_lines(render.Screen(as_json=False), lambda done: f"{done:.0f} of 3 runs")
    for done in (0, 0, 1, 1, 3):
        tell(done)
    assert capsys.readouterr().err.splitlines() == ["1 of 3 runs", "3 of 3 runs"]


def test_one_is_one() -> None:
    assert [render.counted(value, "violation") for value in (0, 1, 1200)] == [
        "0 violations",
        "1 violation",
        "1,200 violations",
    ]


@pytest.mark.parametrize(("flag", "name"), [("--plot", "a.png"), ("--out", "a.csv")])
def test_a_file_that_cannot_be_written_is_told_before_the_run(
    flag: str,
    name: str,
    scenario_file: str,
    here: Callable[..., tuple[object, str, str]],
    tmp_path: Path,
) -> None:
    pytest.importorskip("matplotlib")
    (tmp_path / name).mkdir()
    for path in (tmp_path / name, tmp_path / "nowhere" / name, Path("/proc") / name):
        status, answer, rest = here(scenario_file, flag, str(path))
        assert (status, answer) == (2, "")
        assert f"{path} can't be written" in rest


@pytest.mark.long
def test_a_plot_that_cannot_be_written_costs_no_result(
    scenario_file: str, here: Callable[..., tuple[object, str, str]], tmp_path: Path
) -> None:
    pytest.importorskip("matplotlib")
    full = tmp_path / "full.png"
    full.symlink_to("/dev/full")  # takes nothing, and says so only when it is written to
    status, answer, rest = here(scenario_file, "--plot", str(full))
    assert status == 1
    assert "No space left" in rest
    assert answer.splitlines()[0].split()[:2] == ["run", "steps"], (
        "the answer is there all the same"
    )


def test_a_run_whose_models_are_lost_ends_with_one_and_a_sentence(
    scenario_file: str,
    here: Callable[..., tuple[object, str, str]],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A real process of a real cluster is lost in test_parts.py."""

    @contextmanager
    def lost(address: str) -> Iterator[Callable[..., None]]:
        def make_trainers(*asked: object) -> None:
            raise ProcessLost(
                f"a process at {address} is gone; run it again.",
                code=ErrorCode.CLUSTER_PROCESS_LOST,
            )

        yield make_trainers

    monkeypatch.setattr(cluster, "trainers_on", lost)
    status, answer, rest = here(scenario_file, "--ray")
    assert (status, answer) == (1, "")
    assert "a process at local is gone; run it again." in rest


@pytest.mark.parametrize(
    ("arguments", "sentence"),
    [
        (("quickstart", "--set", "nodez=3"), "did you mean 'nodes'"),
        (("nowhere.toml",), "there is no scenario nowhere.toml"),
        (("quickstart", "--compare", "merge"), "write --compare key=value,value"),
        (("quickstart", "--plot", "curves.txt"), "curves.txt"),
        (("swarm", "--seeds", "2", "--set", "lose=1"), "did you mean 'loss'"),
        (("quickstart", "--seed", "2", "--compare", "seed=1,2"), "leave --seed out"),
        (
            ("quickstart", "--ray", "--baselines"),
            "--baselines is for one run on this machine; leave --ray out",
        ),
        (("quickstart", "--out", "series.txt"), "a table is a .csv or .parquet"),
        (
            ("quickstart", "--show-split", "--compare", "alpha=0,1"),
            "for one run on this machine; leave --compare out",
        ),
        (("quickstart", "--show-split", "--set", "split=class"), "did you mean 'classes'"),
        (("quickstart", "--show-split", "--set", "split=owners"), "owners="),
        (("swarm", "--set", "heal_s=0"), "set heal_s"),
        (("modest", "--set", "gone=0.5", "--set", "nodes=4", "--set", "seconds=2"), "lower gone_s"),
        (
            ("quickstart", "--baselines", "--seeds", "2"),
            "for one run on this machine; leave --seeds out",
        ),
    ],
)
def test_bad_input_ends_with_two(
    arguments: tuple[str, ...], sentence: str, here: Callable[..., tuple[object, str, str]]
) -> None:
    status, answer, rest = here(*arguments)
    assert (status, answer) == (2, "")
    assert sentence in rest
    assert len(rest.strip().splitlines()) == 1
