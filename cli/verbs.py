"""The commands of `p2pnode`, as one typer application.

Owns the list and the options that all share. Does no work itself; `cli/main.py` decides how a command ends.
"""

from __future__ import annotations

import platform
from typing import Annotated

import typer

from p2pnode.cli import bench, check, control, dashboard, demo, doctor, plot, run, service, simulate
from p2pnode.cli.options import AddressesOptional
from p2pnode.cli.render import ExitStatus

app = typer.Typer(
    name="p2pnode",
    help="Peer-to-peer gossip learning: every node trains on its own data and learns from its peers. No server.",
    epilog="Exit statuses: "
    + ", ".join(f"{status.value} {status.name.lower().replace('_', ' ')}" for status in ExitStatus)
    + ".",
    no_args_is_help=True,
    add_completion=False,
    rich_markup_mode=None,
    pretty_exceptions_enable=False,
    context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 110},
)


def _version(wanted: bool) -> None:
    if wanted:
        from p2pnode.libp2p.host import VERSION
        from p2pnode.node.status import installed_version

        ours, torch = installed_version() or "from its source", installed_version("torch")
        print(f"p2pnode {ours} (torch {torch}, libp2p {VERSION}, Python {platform.python_version()})")
        raise typer.Exit


@app.callback()
def _options(
    version: Annotated[
        bool, typer.Option("--version", help="Print the versions of p2pnode, torch and libp2p.", callback=_version, is_eager=True)
    ] = False,
) -> None:
    pass


for verb in (
    *(demo.demo, run.init, run.run, check.check, control.invite, control.status, control.pause, control.resume, control.stop),
    *(run.renew, control.export, plot.plot, dashboard.dashboard, doctor.doctor, simulate.simulate),
):
    app.command(cls=AddressesOptional)(verb)
for name, group in (("peers", control.group), ("service", service.group), ("bench", bench.group)):
    app.add_typer(group, name=name)
