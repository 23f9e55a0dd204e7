"""The flags that configure a node, and their conversion to a `Config`."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from inspect import Parameter, Signature, signature
from pathlib import Path
from typing import Annotated, Any

import typer

from p2pnode.cli.options import DataDir
from p2pnode.config.config import Config
from p2pnode.config.loading import assignments, load
from p2pnode.config.public_network import PUBLIC_NETWORK_REVEALS

Sets = Annotated[
    list[str] | None,
    typer.Option(
        "--set", metavar="KEY=VALUE", help="Override a setting of the config file. Repeatable."
    ),
]
Swarm = Annotated[
    str | None, typer.Option(help="Name of the swarm. An invitation overrides the default.")
]
RunName = Annotated[
    str | None,
    typer.Option(
        "--run",
        metavar="NAME",
        help=(
            "Name of the run. A new name trains a new model with the same members. [default: the "
            "node's last run, or that of the other members]"
        ),
    ),
]
Steps = Annotated[
    int | None,
    typer.Option(
        min=1,
        help=(
            "This node's number of steps. All members then keep pace, and stop with the same "
            "model. [default: train until stopped]"
        ),
    ),
]
MinMembers = Annotated[
    int | None,
    typer.Option(min=1, help="With --steps: train only with this many members."),
]
Name = Annotated[str | None, typer.Option(help="Display name of this node.")]
TaskName = Annotated[
    str | None,
    typer.Option(
        "--task",
        help=("Task to train: digits, fashion-mnist, mnist, module:function or path.py:function."),
    ),
]
MergeOption = Annotated[
    str | None,
    typer.Option(help="Merge rule, such as VarianceCorrected or file.py:MyRule. For models mode."),
]
ModeOption = Annotated[
    str | None,
    typer.Option(
        help=(
            "Learning mode: sparse, models, scalars, modest or file.py:MyMode. [default: auto, "
            "which follows the invitation, and prefers sparse for a new swarm]"
        )
    ),
]
Join = Annotated[
    list[str] | None,
    typer.Option(
        metavar="INVITATION",
        help=(
            "An invitation, or a member's multiaddr. @FILE reads it from a file and - from "
            "stdin, which keeps it out of the process list. Repeatable."
        ),
    ),
]
Open = Annotated[
    bool | None,
    typer.Option("--open", help="Admit all nodes that know the swarm's name and train its model."),
]
MaxUpload = Annotated[
    str | None, typer.Option(metavar="SIZE", help="Upload limit per second, such as 200 kB.")
]
MaxDownload = Annotated[
    str | None,
    typer.Option(metavar="SIZE", help="Download limit per second, such as 1.5 MB."),
]
DataCap = Annotated[
    str | None,
    typer.Option(
        metavar="SIZE", help="Limit on bytes sent and received per day (UTC), such as 2 GB."
    ),
]
Relay = Annotated[
    bool | None,
    typer.Option(
        "--relay",
        help="Also serve as a public relay. Needs a public address.",
    ),
]
Via = Annotated[
    list[str] | None,
    typer.Option(
        metavar="MULTIADDR",
        help=(
            "A relay (`p2pnode relay`) through which peers in other networks reach this node. "
            "Repeatable."
        ),
    ),
]
PublicNetwork = Annotated[
    bool | None,
    typer.Option(
        "--public-network",
        help=(
            "Reach members behind other routers through the public libp2p (IPFS) network. "
            f"{PUBLIC_NETWORK_REVEALS}"
        ),
    ),
]
Track = Annotated[
    list[str] | None,
    typer.Option(
        metavar="NAME[:TARGET]",
        help=(
            "Log metrics to tensorboard, wandb, mlflow or trackio. TARGET is a directory, "
            "project or server. Repeatable."
        ),
    ),
]
MetricsAddress = Annotated[
    str | None,
    typer.Option(
        "--metrics",
        metavar="HOST:PORT",
        help="Serve Prometheus metrics at http://HOST:PORT/metrics.",
    ),
]
ShardIndex = Annotated[
    int | None, typer.Option(min=0, help="Index of this node's shard of the data, from 0.")
]
ShardCount = Annotated[
    int | None, typer.Option(min=1, help="Number of shards of the data; the same on all nodes.")
]
Listen = Annotated[
    list[str] | None,
    typer.Option(
        metavar="MULTIADDR",
        help=(
            "Address to listen on. /ip4/127.0.0.1/tcp/0 accepts only local connections. "
            "Repeatable. [default: /ip4/0.0.0.0/tcp/0, a free port on all IPv4 addresses]"
        ),
    ),
]
# The flags of `init` and `run`. Most are named after their setting.
NODE_FLAGS = {
    "data_dir": DataDir,
    "join": Join,
    "open": Open,
    "task": TaskName,
    "mode": ModeOption,
    "merge": MergeOption,
    "swarm": Swarm,
    "run": RunName,
    "steps": Steps,
    "min_members": MinMembers,
    "name": Name,
    "listen": Listen,
    "via": Via,
    "public_network": PublicNetwork,
    "relay": Relay,
    "max_upload": MaxUpload,
    "max_download": MaxDownload,
    "data_cap": DataCap,
    "shard_index": ShardIndex,
    "shard_count": ShardCount,
    "track": Track,
    "metrics": MetricsAddress,
    "sets": Sets,
}


def with_node_flags(command: Callable[..., None]) -> Callable[..., None]:
    """Make typer pass `NODE_FLAGS` as the `**flags` of `command`."""
    *own, _ = signature(command, eval_str=True).parameters.values()
    shared = [
        Parameter(name, Parameter.POSITIONAL_OR_KEYWORD, default=None, annotation=annotation)
        for name, annotation in NODE_FLAGS.items()
    ]
    command.__signature__ = Signature([*shared, *own])  # type: ignore[attr-defined]
    return command


def load_config(
    sets: list[str] | None,
    file: Path | None,
    environ: Mapping[str, str] = os.environ,
    /,
    **flags: Any,
) -> Config:
    """Load the config. Named `flags` override `--set`."""
    given = {key: value for key, value in flags.items() if value not in (None, [])}
    return load({**assignments(sets), **given}, environ, file)
