"""The results of all runs of an experiment."""

import os
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from statistics import fmean
from typing import Any

from safetensors.torch import load
from torch import Tensor

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.simulations.experiment.plan import Arm
from p2pnode.simulations.experiment.plot import plot_curves
from p2pnode.simulations.parallel import DIED
from p2pnode.simulations.result import Result, refused_share, standard_error
from p2pnode.simulations.scenarios.loading import Paper

Row = dict[str, Any]
ArmOutcome = tuple[Arm, Sequence[Result | None]]  # With None for each run that has crashed.


class SimulationResult:
    """What `simulate` returns. Printing it shows the final metric of each arm.

    Attributes:
        runs: Each arm's runs by its label, one per seed. Baselines are arms too.
        failures: A message for each run that has crashed, diverged or missed its target.
        warnings: A message for each run that learned nothing, did worse than node 0 alone, or
            ended before one of its faults.
        paper: The publication that the scenario reproduces, if any.
    """

    def __init__(self, outcomes: Iterable[ArmOutcome], paper: Paper | None = None) -> None:
        self.runs: dict[str, list[Result]] = {}
        self.failures: list[str] = []
        self.warnings: list[str] = []
        self.paper = paper
        self._columns: dict[str, Row] = {}
        for arm, runs in outcomes:
            self._add(arm, runs)

    def _add(self, arm: Arm, runs: Sequence[Result | None]) -> None:
        self._columns[arm.label] = arm.columns
        for scenario, run in zip(arm.scenarios, runs, strict=True):
            label = f"{arm.label} seed={scenario.seed}" if len(runs) > 1 else arm.label
            messages = [DIED] if run is None else run.failures
            self.failures += [f"{label}: {message}" for message in messages]
            if run is not None:
                self.runs.setdefault(arm.label, []).append(run)
            if run is not None and (problems := list(_problems(run))):
                self.warnings.append(f"{label}: {'; '.join(problems)}")

    @property
    def ok(self) -> bool:
        """True if no run has crashed, diverged or missed its `target_accuracy`."""
        return not self.failures

    @property
    def test_data(self) -> str:
        """States whose data the metrics are measured on."""
        counts = sorted({run.test_samples for runs in self.runs.values() for run in runs})
        samples = " or ".join(f"{count:,}" for count in counts)
        return f"all nodes are evaluated on the test data of node 0 ({samples} samples)"

    @property
    def curves(self) -> list[Row]:
        """One row per run, evaluation and honest node that was up, for `pandas.DataFrame`.

        The columns are `arm`, each compared key, `seed`, `node`, `time` (virtual seconds), `steps`,
        `bytes` (sent by that node), `loss` (on the test data), and the task's metrics by name, such
        as `accuracy`. A privacy budget adds `epsilon`, and an attack on images adds `backdoor`.
        """
        return [
            self._labeled(label, row)
            for label, runs in self.runs.items()
            for run in runs
            for row in _rows(run)
        ]

    @property
    def summary(self) -> list[Row]:
        """One row per arm, with the means over its seeds at the end.

        The columns are `arm`, each compared key, `seeds`, `steps` (per node), `bytes` (of all
        nodes), `metric` (its name), `mean` (over nodes), `standard_error` (NaN for one seed),
        `refused_merges` (a fraction), and `epsilon` (of the first node, or None).
        """
        rows = []
        for label, runs in self.runs.items():
            values = [run.series[-1].accuracy_mean for run in runs]
            row = {
                "seeds": len(runs),
                "steps": fmean(run.series[-1].steps for run in runs),
                "bytes": fmean(run.bytes for run in runs),
                "metric": runs[0].metric,
                "mean": fmean(values),
                "standard_error": standard_error(values),
                "refused_merges": refused_share(runs),
                "epsilon": runs[0].series[-1].nodes[0].score.others.get("epsilon"),
            }
            rows.append(self._labeled(label, row))
        return rows

    def weights(
        self, node: int = 0, *, arm: str | None = None, seed: int | None = None
    ) -> dict[str, Tensor]:
        """Return a node's final model on the CPU, for `load_state_dict`.

        Args:
            node: The node's number.
            arm: The arm's label. Defaults to the first.
            seed: The run's seed. Defaults to the first.

        Returns:
            The tensors by name. Tied tensors appear once, under their first name.

        Raises:
            ConfigError: There is no such run, or the node was not up at its end.
        """
        runs = _choose("arm", self.runs, arm)
        run = _choose("seed", {run.scenario.seed: run for run in runs}, seed)
        if node not in run.weights:
            raise ConfigError(
                f"there are no weights of node {node!r}",
                "with keep_weights, they are kept by number for the honest nodes that are up at "
                "the end",
                code=ErrorCode.UNKNOWN_NAME,
                subject="node",
            )
        return load(run.weights[node])

    def plot(self, path: str | os.PathLike[str] | None = None, *, x: str = "steps") -> Any:
        """Draw each arm's metric.

        Args:
            path: A PNG, PDF or SVG file to write. Without one, the figure is shown.
            x: "steps", "time" or "bytes".

        Returns:
            The matplotlib axes.

        Raises:
            ConfigError: matplotlib is missing, or an argument is invalid.
        """
        return plot_curves(self.runs, None if path is None else Path(path), x)

    def __repr__(self) -> str:
        """Format the summary.

        Returns:
            One line for each arm, for the test data, and for each warning and failure.
        """
        width = max(map(len, self.runs), default=0)
        lines = []
        for row in self.summary:
            error = f" ± {row['standard_error']:#.2g}" if row["seeds"] > 1 else ""
            line = (
                f"{row['arm']:{width}}  {row['metric']} {row['mean']:#.4g}{error} after "
                f"{row['steps']:.0f} steps and {row['bytes'] / 1e6:,.2f} MB"
            )
            if row["epsilon"] is not None:
                line += f", at epsilon {row['epsilon']:.3g}"
            if row["refused_merges"]:
                line += f"; {row['refused_merges']:.1%} of the merges were refused"
            lines.append(line)
        if self.runs:
            lines.append(self.test_data)
        return "\n".join([*lines, *self.warnings, *self.failures])

    def _labeled(self, label: str, row: Row) -> Row:
        """A compared key such as `loss` gets a prefix, so that it hides no measurement."""
        compared = self._columns[label].items()
        columns = {f"key_{key}" if key in row else key: value for key, value in compared}
        return {"arm": label, **columns, **row}


def _problems(run: Result) -> Iterator[str]:
    if run.series and (late := run.scenario.faults_after(run.series[-1].t)):
        yield f"the run has ended before {late[0]}, so that fault never happened"
    if run.is_worse_than_alone:
        yield (
            "the swarm did worse than node 0 alone at the same learning rate "
            f"({run.metric} {run.series[-1].accuracy_mean:#.3g}, against {run.alone:#.3g})"
        )
    if run.has_learned_nothing:
        yield "the run has learned nothing, so try more steps or another learning rate"


def _rows(run: Result) -> Iterator[Row]:
    for point in run.series:
        for node in point.nodes:
            yield {
                "seed": run.scenario.seed,
                "node": node.node,
                "time": point.t,
                "steps": node.steps,
                "bytes": node.bytes,
                "loss": node.score.loss,
                run.metric.removeprefix("test "): node.score.metric,
                **node.score.others,
            }


def _choose(subject: str, options: dict[Any, Any], key: object) -> Any:
    if key is None and options:
        return next(iter(options.values()))
    if key not in options:
        raise ConfigError(
            f"there is no {subject} {key!r}",
            f"choose from {list(options)}",
            code=ErrorCode.UNKNOWN_NAME,
            subject=subject,
        )
    return options[key]
