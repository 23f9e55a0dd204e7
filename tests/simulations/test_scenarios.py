"""Loading scenarios, and the `simulate` command."""

import csv
import json
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from importlib.util import find_spec
from itertools import product
from pathlib import Path
from typing import Any

import pytest
from typer.testing import CliRunner

from p2pnode.cli import commands, render
from p2pnode.cli.plot import check_file
from p2pnode.errors import ErrorCode, P2PNodeError, split_hints
from p2pnode.simulations.experiment import runner
from p2pnode.simulations.parallel import run_all
from p2pnode.simulations.scenarios.loading import build, load, read_file, shipped
from p2pnode.simulations.simulation import run
from tests.fuzzer.checked import CheckedSimulation
from tests.support.commands import command
from tests.support.errors import printed_code, raises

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
    "failures",
    "series",
}
POINT_KEYS = {"t", "bytes", "steps", "accuracy_mean", "accuracy_min", "accuracy_max", "trigger"}

# --- scenarios ------------------------------------------------------------------------------------


def test_ledger_modes_refuse_an_encoding() -> None:
    with raises(ErrorCode.CONFLICTING_SETTINGS, "encoding"):
        load("gossip", ["mode=sparse", "encoding=int8"])


def test_default_mode_is_sparse() -> None:
    assert build({}).mode == load("quickstart").mode == "sparse"
    with raises(ErrorCode.UNUSED_SETTING, "merge"):
        load("quickstart", ["merge=Mean"])


def test_shipped_scenarios_load() -> None:
    assert set(shipped()) >= {"quickstart", "vanishing_variance", "churn"}
    for name in shipped():
        assert load(name) == load(f"{name}.toml")
        assert load(name).name == name


def test_every_shipped_scenario_is_documented() -> None:
    manual = (ROOT / "docs/reference/scenarios.md").read_text("utf-8")
    missing = [name for name in shipped() if f"`{name}`" not in manual]
    assert not missing, (
        f"docs/reference/scenarios.md lacks {', '.join(missing)}; add them to its first table"
    )


def test_overrides_and_seed_apply_to_a_file(tmp_path: Path) -> None:
    path = tmp_path / "mine.toml"
    # As Windows saves it.
    path.write_text(
        "\ufeffmode = 'models'\nnodes = 9\nhidden = [8, 4]\n[limits]\nshuffle_s = 5\n", "utf-8"
    )
    scenario = load(
        str(path),
        ["merge=Mean", "nodes=12", "alpha=0.3", "same_init=false", "limits.offers_max=7"],
        seed=4,
    )
    assert (scenario.name, scenario.nodes, scenario.hidden, scenario.merge) == (
        "mine",
        12,
        (8, 4),
        "Mean",
    )
    assert (scenario.alpha, scenario.same_init, scenario.seed) == (0.3, False, 4)
    limits = scenario.core_limits()
    assert (limits.shuffle_s, limits.offers_max) == (5.0, 7)


@pytest.mark.parametrize(
    ("changes", "code", "subject"),
    [
        (["node=3"], ErrorCode.UNKNOWN_NAME, "node"),
        (["nodes=many"], ErrorCode.INVALID_VALUE, "nodes"),
        (["nodes=2.5"], ErrorCode.INVALID_VALUE, "nodes"),
        (["nodes=true"], ErrorCode.INVALID_VALUE, "nodes"),
        (["loss=1.5"], ErrorCode.INVALID_VALUE, "loss"),
        (["loss=nan"], ErrorCode.INVALID_VALUE, "loss"),
        (["hidden=[3,0]"], ErrorCode.INVALID_VALUE, "hidden"),
        (["same_init=1"], ErrorCode.INVALID_VALUE, "same_init"),
        (["topology=overlap"], ErrorCode.UNKNOWN_NAME, "topology"),
        (["topology=ring", "leave_per_minute=0.1"], ErrorCode.CONFLICTING_SETTINGS, "topology"),
        (["latency_ms_min=80"], ErrorCode.CONFLICTING_SETTINGS, "latency_ms_min"),
        (["battery_steps=10"], ErrorCode.UNKNOWN_NAME, "battery_steps"),
        (["mode=models", "garblers=1"], ErrorCode.CONFLICTING_SETTINGS, "mode"),
        (["bootstraps=50"], ErrorCode.CONFLICTING_SETTINGS, "bootstraps"),
        (["nodes=257", "steps=100"], ErrorCode.CONFLICTING_SETTINGS, "nodes"),
        (["limits.shuffle=3"], ErrorCode.UNKNOWN_NAME, "limits.shuffle"),
        (["limits.shuffle_s=0"], ErrorCode.INVALID_VALUE, "limits"),
        (["limits.shuffle_s=fast"], ErrorCode.INVALID_VALUE, "limits.shuffle_s"),
        (["wires.loss=1"], ErrorCode.UNKNOWN_NAME, "wires.loss"),
        (["nodes"], ErrorCode.INVALID_VALUE, "--set"),
        (["=3"], ErrorCode.INVALID_VALUE, "--set"),
    ],
)
def test_rejects_invalid_scenario(changes: list[str], code: ErrorCode, subject: str | None) -> None:
    with raises(code, subject) as caught:
        load("quickstart", changes)
    assert "\n" not in caught.value.headline


@pytest.mark.parametrize(
    ("changes", "code", "subject"),
    [
        ({"merge": "FedAvrg"}, ErrorCode.UNKNOWN_NAME, "merge"),
        ({"task": "digitz"}, ErrorCode.TASK_NOT_FOUND, None),
        (
            {"topology": "k_regular", "degree": 7, "nodes": 5},
            ErrorCode.CONFLICTING_SETTINGS,
            "degree",
        ),
    ],
)
def test_rejects_invalid_scenario_during_assembly(
    changes: dict[str, Any], code: ErrorCode, subject: str | None
) -> None:
    with raises(code, subject):
        CheckedSimulation(build(changes))


def test_rejects_missing_or_unreadable_scenario(tmp_path: Path) -> None:
    with raises(ErrorCode.UNKNOWN_NAME, "quickestart") as caught:
        load("quickestart")
    assert all(name in str(caught.value) for name in shipped())
    broken = tmp_path / "broken.toml"
    broken.write_text("nodes = = 3")
    with raises(ErrorCode.UNREADABLE_FILE, str(broken)):
        load(str(broken))
    broken.write_bytes(b"\xff\xfe")
    with raises(ErrorCode.UNREADABLE_FILE, str(broken)):
        load(str(broken))


# --- the command ----------------------------------------------------------------------------------


def simulate(*arguments: str) -> tuple[int, str, str]:
    done = command("simulate", *arguments)
    return done.returncode, done.stdout, done.stderr


@pytest.fixture(scope="module")
def scenario_file(tmp_path_factory: pytest.TempPathFactory) -> str:
    path = tmp_path_factory.mktemp("scenarios") / "small.toml"
    path.write_text(
        "mode = 'models'\n"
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


def test_command_prints_one_json_document(scenario_file: str) -> None:
    status, stdout, stderr = simulate(scenario_file, "--seed", "5", "--set", "nodes=5", "--json")
    assert (status, stderr) == (0, "")
    document = json.loads(stdout)
    assert set(document) >= KEYS
    assert (document["scenario"], document["seed"], document["nodes"], document["isolated"]) == (
        "small",
        5,
        5,
        0,
    )
    assert document["failures"] == []
    assert [set(point) for point in document["series"]] == [POINT_KEYS] * 4
    assert len(document["trace_hash"]) == 64


def test_show_split_lists_each_nodes_samples() -> None:
    given = ("quickstart", "--show-split", "--set", "split=classes", "--set", "nodes=6")
    status, stdout, stderr = simulate(*given)
    assert (status, stderr) == (0, "")
    first, *nodes, summary = stdout.splitlines()
    assert first.split() == ["node", "samples", "classes", "0", "to", "9"]
    assert [node.split()[2].count("·") for node in nodes] == [8] * 6
    assert "6 nodes with " in summary
    assert "2.0 of 10 classes" in summary
    document = json.loads(simulate(*given, "--json")[1])
    assert sum(node["samples"] for node in document["nodes"]) == 1437
    assert all(sum(node["classes"].values()) == node["samples"] for node in document["nodes"])


SWEEP = "[sweep]\nmerge = ['Mean', 'DecDiff']\nalpha = [0.0, 0.5]\nseed = [1, 2]\n"


def test_reads_sweep_as_lists_of_values(tmp_path: Path) -> None:
    path = tmp_path / "mine.toml"
    path.write_text("nodes = 3\n" + SWEEP)
    assert load(str(path)).nodes == 3
    assert read_file(str(path)).sweep == {
        "merge": ["Mean", "DecDiff"],
        "alpha": [0.0, 0.5],
        "seed": [1, 2],
    }
    path.write_text("[sweep]\nseed = 3\n")
    with raises(ErrorCode.INVALID_VALUE, str(path)) as caught:
        read_file(str(path))
    assert "sweep" in str(caught.value)


@pytest.mark.long
@pytest.mark.usefixtures("without_workers")
def test_sweep_runs_every_combination(scenario_file: str, tmp_path: Path) -> None:
    path = tmp_path / "sweep.toml"
    table = tmp_path / "series.csv"
    path.write_text(Path(scenario_file).read_text() + SWEEP)
    plot = tmp_path / "curves.png"
    drawn = ("--plot", str(plot)) if find_spec("matplotlib") else ()
    status, stdout, stderr = simulate(str(path), "--set", "nodes=3", "--out", str(table), *drawn)
    assert status == 0
    assert re.fullmatch(r"(sweep: \d+ % simulated\n)*", stderr), (
        "only the progress of a slow machine"
    )
    assert not drawn or plot.read_bytes().startswith(b"\x89PNG")
    rows = stdout.splitlines()[1:5]
    assert [row.split()[:2] for row in rows] == [
        [f"merge={m}", f"alpha={a}"] for m in ("Mean", "DecDiff") for a in (0.0, 0.5)
    ]
    assert all("±" in row for row in rows)
    with table.open() as file:
        series = list(csv.DictReader(file))
    assert len(series) == 8 * (1 + 3 * 3), "four evaluations, and only node 0 is up at the first"
    assert {(summary["merge"], summary["alpha"], summary["seed"]) for summary in series} == set(
        product(("Mean", "DecDiff"), ("0.0", "0.5"), "12")
    )
    alone = run(load(scenario_file, ["nodes=3", "merge=DecDiff", "alpha=0.5"], 2))
    chosen = ("--set=nodes=3", "--compare=merge=DecDiff", "--compare=alpha=0.5")
    document = json.loads(simulate(str(path), *chosen, "--json")[1])
    assert [summary["trace_hash"] for summary in document["runs"]][1] == alone.trace_hash


@pytest.mark.long
@pytest.mark.usefixtures("without_workers")
def test_compared_values_may_be_lists(scenario_file: str) -> None:
    found = json.loads(
        simulate(scenario_file, "--set", "nodes=3", "--compare", "hidden=[8],[8, 4]", "--json")[1]
    )
    assert [run["parameters"] for run in found["runs"]] == [
        64 * 8 + 8 + 8 * 10 + 10,
        64 * 8 + 8 + 8 * 4 + 4 + 4 * 10 + 10,
    ]


@pytest.mark.long
@pytest.mark.usefixtures("without_workers")
def test_command_compares_plots_and_reports_failures(scenario_file: str, tmp_path: Path) -> None:
    pytest.importorskip("matplotlib")
    plot = tmp_path / "curves.png"
    flags = ("--compare=merge=Mean,VarianceCorrected", "--set=target_accuracy=1.0")
    status, stdout, stderr = simulate(scenario_file, *flags, "--plot", str(plot))
    assert status == 1
    assert stdout.splitlines()[0].split()[:2] == ["run", "steps"]
    assert "merge=Mean: mean accuracy ends at" in stderr
    assert plot.read_bytes().startswith(b"\x89PNG")


def test_plot_requires_matplotlib(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr("p2pnode.packages.find_spec", lambda name: None)
    with raises(ErrorCode.MISSING_PACKAGE):
        check_file(tmp_path / "curves.png")


def test_long_run_reports_progress(scenario_file: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(render, "PROGRESS_S", 0.0)
    done = CliRunner().invoke(commands.application(), ["simulate", scenario_file, "--json"])
    assert done.exit_code == 0, done.output
    assert json.loads(done.stdout)["scenario"] == "small", "the answer stays alone"
    assert "small: 50 % simulated\n" in done.stderr


def test_progress_is_printed_only_when_it_changes(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(render, "PROGRESS_S", 0.0)
    tell = render.progress_lines(render.Screen(as_json=False), lambda done: f"{done:.0f} of 3 runs")
    for done in (0, 0, 1, 1, 3):
        tell(done)
    assert capsys.readouterr().err.splitlines() == ["1 of 3 runs", "3 of 3 runs"]


@pytest.mark.parametrize(("flag", "name"), [("--plot", "a.png"), ("--out", "a.csv")])
def test_rejects_unwritable_output_before_the_run(
    flag: str, name: str, scenario_file: str, tmp_path: Path
) -> None:
    pytest.importorskip("matplotlib")
    (tmp_path / name).mkdir()
    for path in (tmp_path / name, tmp_path / "nowhere" / name, Path("/proc") / name):
        status, stdout, stderr = simulate(scenario_file, flag, str(path))
        assert (status, stdout) == (2, "")
        assert printed_code(stderr) is ErrorCode.UNWRITABLE_FILE
        assert str(path) in stderr


@pytest.mark.long
def test_results_are_printed_when_the_plot_fails(scenario_file: str, tmp_path: Path) -> None:
    pytest.importorskip("matplotlib")
    full = tmp_path / "full.png"
    full.symlink_to("/dev/full")  # opens successfully, but every write fails
    status, stdout, stderr = simulate(scenario_file, "--plot", str(full))
    assert status == 1
    assert "No space left" in stderr
    assert stdout.splitlines()[0].split()[:2] == ["run", "steps"], (
        "the answer is there all the same"
    )


def test_lost_cluster_process_exits_with_status_1(
    scenario_file: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """test_cluster.py covers the loss of a real cluster process."""

    @contextmanager
    def lost(address: str) -> Iterator[Callable[..., None]]:
        def pool(*asked: object) -> None:
            raise P2PNodeError(
                f"a process at {address} is gone; run it again.",
                code=ErrorCode.CLUSTER_FAILED,
            )

        yield pool

    monkeypatch.setattr(runner, "ray_pool", lost)
    status, stdout, stderr = simulate(scenario_file, "--set", "mode=models", "--ray")
    assert (status, stdout) == (1, "")
    assert printed_code(stderr) is ErrorCode.CLUSTER_FAILED


@pytest.mark.parametrize(
    ("arguments", "code", "named"),
    [
        (("quickstart", "--set", "nodez=3"), ErrorCode.UNKNOWN_NAME, "'nodes'"),
        (("nowhere.toml",), ErrorCode.UNKNOWN_NAME, "nowhere.toml"),
        (("quickstart", "--compare", "merge"), ErrorCode.INVALID_VALUE, "--compare"),
        (("quickstart", "--plot", "curves.txt"), ErrorCode.INVALID_VALUE, "curves.txt"),
        (("quickstart", "--seeds", "2", "--set", "lose=1"), ErrorCode.UNKNOWN_NAME, "'loss'"),
        (
            ("quickstart", "--seed", "2", "--compare", "seed=1,2"),
            ErrorCode.INVALID_VALUE,
            "seed",
        ),
        (
            ("quickstart", "--set", "mode=models", "--set", "nodes=4", "--set", "attack=noise"),
            ErrorCode.CONFLICTING_SETTINGS,
            "attackers",
        ),
        (
            ("quickstart", "--set", "compare_members=true"),
            ErrorCode.UNKNOWN_NAME,
            "compare_members",
        ),
        (("quickstart", "--out", "series.parquet"), ErrorCode.INVALID_VALUE, "series.parquet"),
        (
            ("quickstart", "--show-split", "--plot", "a.png"),
            ErrorCode.CONFLICTING_SETTINGS,
            "--plot",
        ),
        (
            ("quickstart", "--show-split", "--compare", "alpha=0,1"),
            ErrorCode.CONFLICTING_SETTINGS,
            "--compare",
        ),
        (
            ("quickstart", "--show-split", "--set", "split=class"),
            ErrorCode.UNKNOWN_NAME,
            "'classes'",
        ),
        (
            ("quickstart", "--show-split", "--set", "split=owners"),
            ErrorCode.CANNOT_SPLIT_DATA,
            "owners=",
        ),
        (
            ("modest", "--set", "gone=0.5", "--set", "nodes=4", "--set", "seconds=2"),
            ErrorCode.CONFLICTING_SETTINGS,
            "gone_s",
        ),
    ],
)
def test_invalid_input_exits_with_status_2(
    arguments: tuple[str, ...], code: ErrorCode, named: str
) -> None:
    status, stdout, stderr = simulate(*arguments)
    assert (status, stdout) == (2, "")
    assert printed_code(stderr) is code
    assert named in stderr
    assert "\n" not in split_hints(stderr.strip())[0]


@pytest.mark.long
def test_worker_equals_this_process_although_its_task_prints(tmp_path: Path) -> None:
    task = (
        "from p2pnode.tasks.digits import digits\n"
        "print('loading')\n"
        "def make_task(shard): return digits(shard)\n"
    )
    (tmp_path / "task.py").write_text(task)
    scenario = load("gossip", [f"task={tmp_path}/task.py:make_task", "nodes=2", "seconds=3"], 1)
    [found] = run_all([scenario])
    assert found is not None, "the run died"
    assert found.trace_hash == run(scenario).trace_hash
