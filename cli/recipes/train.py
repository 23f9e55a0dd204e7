"""`p2pnode train`: its flags. Its stages are in `train_run`, which imports torch."""

import os
from pathlib import Path
from typing import Annotated, Any

import typer

from p2pnode.cli.node_options import Sets, setting_option
from p2pnode.cli.options import AsJson
from p2pnode.cli.recipes.recipe_options import (
    NODE_DIRECTORY,
    DateOrder,
    Decimal,
    Sheet,
    naming_out_flag,
    node_config,
    read_invitation,
    refuse_creator_flags,
)
from p2pnode.cli.recipes.run_flags import Continue, RunFlags, RunName
from p2pnode.cli.render import Screen
from p2pnode.config.loading import load
from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.packages import check_packages
from p2pnode.recipes.notation import Notation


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
        typer.Option(help="Creator only: classification or regression. [default: inferred]"),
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
        typer.Option(
            metavar="COLUMN",
            help="Accept a column whose scale differs from the creator's. Repeatable.",
        ),
    ] = None,
    decimal: Decimal = None,
    date_order: DateOrder = None,
    sheet: Sheet = None,
    members: Annotated[
        int | None,
        typer.Option(
            min=1,
            help="Creator only: start when this many members have joined, including you. "
            "[default: as many as last time, or when you press Enter]",
        ),
    ] = None,
    evaluate_only: Annotated[
        bool, typer.Option("--evaluate-only", help="Evaluate on all your data, and don't train.")
    ] = False,
    out: Annotated[
        Path | None,
        typer.Option(help="Directory for the model and the node. [default: DATA's name + -model]"),
    ] = None,
    seed: Annotated[int, typer.Option(min=0, help="Seed of the batches and initial weights.")] = 0,
    run: RunName = None,
    continues: Continue = False,
    name: Annotated[str | None, setting_option("name")] = None,
    public_network: Annotated[bool | None, setting_option("public_network")] = None,
    sets: Sets = None,
    as_json: AsJson = False,
) -> None:
    """Train on a table with others, keeping your data local.

    DATA is a CSV, Parquet or .xlsx file. The first member gets a command to send to the others. All
    members get the same shared model, and each then blends it with its own models. Running the
    command again resumes an interrupted run, or starts a new run after a finished run.
    """
    invitation = read_invitation(source)
    notation = Notation.of(decimal=decimal, date_order=date_order)
    path = _find_data(source, data, is_invited=invitation is not None)
    out = (out or Path(f"{path.stem}-model")).expanduser()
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
    directory = out.absolute() / NODE_DIRECTORY
    config = node_config(sets, directory, name=name, public_network=public_network, run=run)
    config["sparse.check_setup"] = False  # Members compare the units of each column instead.
    config["refit"] = False  # A refit would lose the priors.
    if evaluate_only:
        config["evaluate_only"] = True
    with naming_out_flag():
        settings = load({**config, "data_dir": directory})
        if settings.private is not None:
            raise ConfigError(
                "`p2pnode train` publishes exact statistics, so it can't keep a privacy budget",
                "remove the setting",
                "write a task for `p2pnode run`",
                code=ErrorCode.UNUSED_SETTING,
                subject="private",
            )
        if not os.path.exists(path) or path.is_dir():
            raise ConfigError(
                f"cannot find a file at {path}",
                "name a CSV, Parquet or .xlsx file",
                code=ErrorCode.UNREADABLE_FILE,
                subject=str(path),
            )
        check_packages("pandas", "pyarrow", "onnx", "lightgbm", "sklearn", extra="train")

        # These imports take seconds, so they follow the quick checks.
        from p2pnode.cli.recipes.train_run import TrainOptions, run_stages
        from p2pnode.recipes.local_table import TableReader

        options = TrainOptions(
            path=path,
            out=out,
            invitation=invitation,
            config=config,
            run=RunFlags.read(settings, continues=continues),
            choices=choices,
            members=members,
            evaluates_only=evaluate_only,
            seed=seed,
        )
        reader = TableReader(
            **choices, accept_units=accept_units or (), notation=notation, sheet=sheet
        )
        run_stages(reader, options, Screen(as_json))


def _find_data(source: str, data: Path | None, *, is_invited: bool) -> Path:
    if is_invited != (data is not None):
        raise ConfigError(
            "expected `p2pnode train DATA` to create a swarm, or `p2pnode train INVITATION DATA` "
            "to join one",
            code=ErrorCode.INVALID_VALUE,
            subject="DATA",
        )
    return (data or Path(source)).expanduser()
