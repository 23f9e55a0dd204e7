"""The flags that configure a node, and their conversion to a `Config`."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any

import typer

from p2pnode.config.config import Config
from p2pnode.config.loading import assignments, load
from p2pnode.config.public_network import PUBLIC_NETWORK_REVEALS

Sets = Annotated[
    list[str] | None,
    typer.Option("--set", metavar="KEY=VALUE", help="Any key of the config file; may be repeated."),
]
Swarm = Annotated[str | None, typer.Option(help="Name of the swarm; nodes of others are refused.")]
Name = Annotated[str | None, typer.Option(help="Display name of this node.")]
TaskName = Annotated[
    str | None,
    typer.Option(
        "--task",
        help=("digits, fashion-mnist, mnist, or yours: module:function, path.py:function."),
    ),
]
ModeOption = Annotated[
    str | None,
    typer.Option(
        help=(
            "What nodes exchange: auto (as in the invitation), models, sparse updates, "
            "scalars (a byte a gradient) or modest (models; a few nodes train at a time)."
        )
    ),
]
Join = Annotated[
    list[str] | None,
    typer.Option(
        metavar="INVITATION",
        help=(
            "An invitation, as a member's `p2pnode invite` prints it and mail or chat may have "
            "changed it, or a member's multiaddr; may be repeated. @FILE reads it from a file, - "
            "from stdin: so it isn't in the list of processes."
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
        help="Serve as a public relay: forward connections, answer lookups, dial back.",
    ),
]
Via = Annotated[
    list[str] | None,
    typer.Option(
        metavar="MULTIADDR",
        help=(
            "A public relay (`p2pnode relay`) that makes us reachable from afar; may be repeated."
        ),
    ),
]
PublicNetwork = Annotated[
    bool | None,
    typer.Option(
        "--public-network",
        help=(
            "Meet members behind other routers through the public libp2p (IPFS) network. "
            f"{PUBLIC_NETWORK_REVEALS}"
        ),
    ),
]
Track = Annotated[
    list[str] | None,
    typer.Option(
        metavar="NAME[:TARGET]",
        help=(
            "Log measurements to tensorboard, wandb, mlflow or trackio (TARGET: a directory, "
            "project or server); may be repeated."
        ),
    ),
]
MetricsAddress = Annotated[
    str | None,
    typer.Option(
        "--metrics",
        metavar="HOST:PORT",
        help="Serve measurements to Prometheus there, at /metrics.",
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
            "Where to listen; may be repeated. /ip4/127.0.0.1/tcp/0 keeps other machines out. "
            "[default: /ip4/0.0.0.0/tcp/0, every IPv4 address, on a free port]"
        ),
    ),
]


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
