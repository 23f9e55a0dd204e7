"""`p2pnode train`: its flags. The run is in `train_run`, which imports torch."""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from p2pnode.cli.node_options import Name, PublicNetwork, Sets
from p2pnode.cli.options import AsJson
from p2pnode.cli.recipe_options import (
    NODE_DIRECTORY,
    naming_out_flag,
    node_config,
    read_invitation,
    refuse_creator_flags,
)
from p2pnode.cli.render import Screen
from p2pnode.config.loading import load
from p2pnode.errors import ConfigError, ErrorCode

if TYPE_CHECKING:
    from p2pnode.recipes.supervised.modality import Modality


def train(
    source: Annotated[
        str,
        typer.Argument(
            metavar="DATA|INVITATION", help="Your data, to create a swarm; or an invitation."
        ),
    ],
    data: Annotated[
        Path | None,
        typer.Argument(metavar="[DATA]", help="After an invitation: your data."),
    ] = None,
    label: Annotated[str | None, typer.Option(help="Creator only: the column to predict.")] = None,
    task: Annotated[
        str | None,
        typer.Option(help="Creator only: classification or regression. [default: by the label]"),
    ] = None,
    ignore: Annotated[
        list[str] | None,
        typer.Option(metavar="COLUMN", help="Creator only: a column to leave out. Repeatable."),
    ] = None,
    categorical: Annotated[
        list[str] | None,
        typer.Option(metavar="COLUMN", help="Creator only: a column of categories. Repeatable."),
    ] = None,
    accept_units: Annotated[
        list[str] | None,
        typer.Option(metavar="COLUMN", help="A column that really differs from the others'."),
    ] = None,
    members: Annotated[
        int | None,
        typer.Option(
            min=1,
            help="Creator only: start when this many members are there, including you. "
            "[default: when you press Enter]",
        ),
    ] = None,
    evaluate_only: Annotated[
        bool, typer.Option("--evaluate-only", help="Evaluate on all your data, and don't train.")
    ] = False,
    out: Annotated[
        Path | None,
        typer.Option(help="Directory for the model and the node. [default: DATA's name + -model]"),
    ] = None,
    seed: Annotated[
        int, typer.Option(min=0, help="Seed of the held-out examples, batches and initial weights.")
    ] = 0,
    stay: Annotated[
        bool, typer.Option(help="Stay in the swarm until Ctrl-C, for members who join later.")
    ] = True,
    name: Name = None,
    public_network: PublicNetwork = None,
    sets: Sets = None,
    as_json: AsJson = False,
) -> None:
    """Train a model on a CSV or Parquet file together with others, without sharing your rows.

    The first member names the column to predict, and gets a command to send to the others. All
    members end with the same model. Running the command again resumes it.
    """
    invitation = read_invitation(source)
    path = _find_data(source, data, is_invited=invitation is not None)
    out = (out or Path(f"{(path.resolve() if path.is_dir() else path).stem}-model")).expanduser()
    choices: dict[str, Any] = {
        "label": label,
        "task": task,
        "ignore": ignore or (),
        "categorical": categorical or (),
    }
    if invitation is not None:
        refuse_creator_flags({**choices, "members": members})
    elif evaluate_only:
        raise ConfigError(
            "--evaluate-only needs an invitation to a swarm that trains",
            code=ErrorCode.CONFLICTING_SETTINGS,
            subject="--evaluate-only",
        )
    config = node_config(sets, name=name, public_network=public_network)
    if evaluate_only:
        config["evaluate_only"] = True
    with naming_out_flag():
        if load({**config, "data_dir": out.absolute() / NODE_DIRECTORY}).private is not None:
            raise ConfigError(
                "`p2pnode train` publishes exact statistics, so it can't keep a privacy budget; "
                "remove the setting, or write a task (see docs/privacy.md)",
                code=ErrorCode.UNUSED_SETTING,
                subject="private",
            )
        modality = _choose_modality(choices, accept_units or [])

        # This import takes seconds, so it follows the quick checks.
        from p2pnode.cli.train_run import TrainOptions, run

        options = TrainOptions(
            path=path,
            out=out,
            invitation=invitation,
            config=config,
            choices=choices,
            members=members,
            evaluates_only=evaluate_only,
            seed=seed,
            stays=stay,
        )
        run(modality, options, Screen(as_json))


def _find_data(source: str, data: Path | None, *, is_invited: bool) -> Path:
    if is_invited != (data is not None):
        raise ConfigError(
            "expected `p2pnode train DATA` to create a swarm, or `p2pnode train INVITATION DATA` "
            "to join one",
            code=ErrorCode.INVALID_VALUE,
            subject="DATA",
        )
    return (data or Path(source)).expanduser()


def _choose_modality(choices: dict[str, Any], accept_units: list[str]) -> Modality:
    from p2pnode.recipes.supervised.modality import check_packages

    check_packages("pandas", "pyarrow", "onnx")
    from p2pnode.recipes.supervised.tables import Tables

    return Tables(**choices, accept_units=accept_units)
