"""`p2pnode plot`: which curves are drawn, and how they are rendered."""

import io
import json
import re
from pathlib import Path
from typing import Any

import pytest
from rich.console import Console

from p2pnode.cli.plot import in_terminal, to_file
from p2pnode.errors import ErrorCode
from p2pnode.monitoring.curves import Curve, curves, with_history
from p2pnode.storage.history import append
from tests.support.commands import command
from tests.support.errors import raises
from tests.support.processes import bad_input
from tests.support.runs import add_run


def learned(directory: Path, name: str, start: float = 0.0) -> None:
    """Write the history of a node that was started twice, so its byte counters were reset."""
    directory.mkdir(exist_ok=True)
    for life in range(2):
        for number in range(5):
            row = {
                "time": start + 600 * life + 60 * number,
                "event": "test" if number else "start",
                "name": name,
                "steps": 500 * life + 100 * number,
                "bytes_sent": 1e6 * number,
            }
            if number:
                row |= {"metrics": {"accuracy": 0.4 * life + 0.1 * number}, "test_loss": 1.0}
            append(directory, [row])


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    learned(tmp_path / "a", "alice")
    learned(tmp_path / "b", "bob", start=50.0)
    return tmp_path


def test_curves_continue_after_a_restart_on_every_axis(directory: Path) -> None:
    found = with_history([directory])
    assert found == [directory / "a", directory / "b"]
    metric, (alice, bob) = curves(found, None, "steps")
    assert (metric, alice.name, bob.name) == ("accuracy", "alice", "bob")
    assert alice.x == [100, 200, 300, 400, 600, 700, 800, 900]
    assert alice.y == pytest.approx([0.1, 0.2, 0.3, 0.4, 0.5, 0.6, 0.7, 0.8])
    assert curves(found, None, "time")[1][1].x == [1, 2, 3, 4, 11, 12, 13, 14], (
        "each from its own start"
    )
    assert curves(found, "test_loss", "bytes")[1][0].x == [1, 2, 3, 4, 5, 6, 7, 8]


def test_plots_the_latest_run_of_a_node_or_compares_its_runs(tmp_path: Path) -> None:
    node = tmp_path / "alice"
    node.mkdir()
    runs = [add_run(node, name) for name in ("slow", "fast")]
    for run in runs:
        learned(run, "alice")
    assert with_history([node]) == with_history([tmp_path]) == runs[-1:]
    _, compared = curves(with_history([node / "runs"]), None, "steps")
    assert [curve.name for curve in compared] == ["0001-slow alice", "0002-fast alice"]


def test_rejects_unknown_metrics_and_missing_histories(directory: Path, tmp_path: Path) -> None:
    with raises(ErrorCode.UNKNOWN_NAME, "--metric"):
        curves([directory / "a"], "acuracy", "steps")
    with raises(ErrorCode.NO_NODE_DATA, str(tmp_path / "nowhere")):
        with_history([tmp_path / "nowhere"])
    (tmp_path / "new").mkdir()
    append(tmp_path / "new", [{"time": 1.0, "event": "start"}])
    with raises(ErrorCode.NO_NODE_DATA):
        curves([tmp_path / "new"], None, "steps")


@pytest.mark.parametrize("values", [[0.4, 0.9], [0.9, 0.4], [1, 1e30], [0.3, 0.1 + 0.2], [0, 0]])
def test_a_curve_ends_in_the_row_that_is_labeled_with_its_value(values: list[float]) -> None:
    text = in_terminal([Curve("up", [0, 1], values)], "loss", "steps", 80, share=False).plain
    row = next(line for line in text.splitlines() if "A" in line)
    assert float(row.partition("|")[0]) == pytest.approx(values[-1])


@pytest.mark.parametrize("width", [20, 60, 200])
def test_a_terminal_shows_every_curve_with_its_name_and_last_value(width: int) -> None:
    up = Curve("up", [0, 50, 100], [0.1, 0.5, 0.9])
    many = [
        up,
        Curve("down", [0, 100], [0.9, 0.1]),
        Curve("a name that is much too long", [50], [0.5], alone=True),
    ]
    console = Console(file=io.StringIO(), width=200, color_system=None)
    console.print(in_terminal(many, "accuracy", "local steps", width, share=True))
    lines = console.file.getvalue().splitlines()  # type: ignore[attr-defined]
    shown = [line.rstrip() for line in lines]
    assert shown[0] == "accuracy"
    drawing, legend = "\n".join(shown).split("Legend")
    assert re.findall("[A-C]", drawing) == ["A", "C", "B"], "the ends, from top to bottom"
    assert "local steps" in drawing
    for label in ("A: up 90.0 %", "B: down 10.0 %", "C: a name that is much too long 50.0 %"):
        assert label in legend
    assert max(map(len, shown)) <= max(width, 62)


def test_percent_axis_has_no_impossible_ticks() -> None:
    text = in_terminal([Curve("a", [0, 1], [0.0, 1.0])], "accuracy", "steps", 80, share=True)
    ticks = [float(tick) for tick in re.findall(r"(\S+) % \|", text.plain)]
    assert 0 <= min(ticks) < max(ticks) <= 100


@pytest.mark.parametrize("values", [[0.0, 0.0], [5.0, 5.0], [-3.0, 1e9], [1e-12, 2e-12]])
def test_plots_extreme_values(values: list[float]) -> None:
    in_terminal(
        [Curve("a", [0, 1], values), Curve("b", [0], values[:1])], "x", "y", 80, share=False
    )


@pytest.mark.long
def test_writes_an_image_file(directory: Path) -> None:
    pytest.importorskip("matplotlib")
    learned(directory / "a", r"$5 \frac $6")  # not parsed as math
    learned(directory / "b", "_bob")  # matplotlib's prefix for labels to omit from a legend
    shown = curves([directory / "a", directory / "b"], None, "steps")[1]
    to_file(shown, directory / "out.svg", "accuracy", "local steps", share=True)
    image = (directory / "out.svg").read_text("utf-8")
    assert all(f"{name} -->" in image for name in (r"$5 \frac $6", "_bob")), (
        "SVG comments contain the drawn text"
    )


def test_reports_an_unwritable_image_file(directory: Path, tmp_path: Path) -> None:
    pytest.importorskip("matplotlib")
    bad_input(
        command("plot", "--data-dir", directory, "-o", tmp_path / "nowhere" / "a.png"),
        "a.png can't be written",
    )


def test_an_open_ended_run_is_not_plotted_against_a_plan(directory: Path) -> None:
    with raises(ErrorCode.INVALID_VALUE):
        curves(with_history([directory]), None, "plan")


def test_plot_prints_curves_as_json(directory: Path) -> None:
    document: dict[str, Any] = json.loads(
        command("plot", "--data-dir", directory, "--against", "time", "--json").stdout
    )
    assert (document["metric"], document["against"]) == ("accuracy", "minutes")
    assert [curve["name"] for curve in document["curves"]] == ["alice", "bob"]
