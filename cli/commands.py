"""The commands of `p2pnode`, as one typer application.

Owns the list and the options that all share. Does no work itself; `cli/main.py` decides how a
command ends.
"""

from __future__ import annotations

import importlib
import platform
from typing import Annotated

import typer

from p2pnode.cli.options import AddressesOptional
from p2pnode.cli.render import ExitStatus

# Modules and their commands, in the order of the help
COMMANDS = {
    "p2pnode.cli.demo": ("demo",),
    "p2pnode.cli.tune": ("tune",),
    "p2pnode.cli.run": ("init", "run"),
    "p2pnode.cli.renew": ("renew",),
    "p2pnode.cli.check": ("check",),
    "p2pnode.cli.control": ("invite", "status", "pause", "resume", "stop", "export", "peers"),
    "p2pnode.cli.plot": ("plot",),
    "p2pnode.cli.dashboard": ("dashboard",),
    "p2pnode.cli.doctor": ("doctor",),
    "p2pnode.cli.simulate": ("simulate",),
    "p2pnode.cli.service": ("service",),
}
GROUPS = ("peers", "service")  # have commands of their own, and are called `group` in their module


def application(wanted: str = "") -> typer.Typer:
    """Return the application with the command `wanted` alone, which spares the imports of the
    others; if unknown, with all.
    """
    app = typer.Typer(
        name="p2pnode",
        help=(
            "Peer-to-peer gossip learning: every node trains on its own data and learns from its "
            "peers. No server."
        ),
        epilog="Exit statuses: "
        + ", ".join(f"{one.value} {one.name.lower().replace('_', ' ')}" for one in ExitStatus)
        + ".",
        callback=_options,
        no_args_is_help=True,
        add_completion=False,
        rich_markup_mode=None,
        pretty_exceptions_enable=False,
        context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 110},
    )
    every = {name: module for module, names in COMMANDS.items() for name in names}
    for name in [wanted] if wanted in every else every:
        module = importlib.import_module(every[name])
        if name in GROUPS:
            app.add_typer(module.group, name=name)
        else:
            app.command(cls=AddressesOptional)(getattr(module, name))
    return app


def _version(wanted: bool) -> None:
    if wanted:
        from p2pnode.network.libp2p.host import VERSION
        from p2pnode.node.status import installed_version

        ours = installed_version() or "from its source"
        torch = installed_version("torch")
        print(
            f"p2pnode {ours} (torch {torch}, libp2p {VERSION}, Python {platform.python_version()})"
        )
        raise typer.Exit


def _options(
    version: Annotated[
        bool,
        typer.Option(
            "--version",
            help="Print the versions of p2pnode, torch and libp2p.",
            callback=_version,
            is_eager=True,
        ),
    ] = False,
) -> None:
    pass
