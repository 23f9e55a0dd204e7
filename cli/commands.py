"""The commands of `p2pnode`, as one typer application."""

from __future__ import annotations

import importlib
import platform
from typing import Annotated

import typer

from p2pnode.cli.options import AddressesOptional
from p2pnode.cli.render import ExitStatus

# Modules and their commands, in the order of the help.
COMMANDS = {
    "p2pnode.cli.demo": ("demo",),
    "p2pnode.cli.train": ("train",),
    "p2pnode.cli.tune": ("tune",),
    "p2pnode.cli.predict": ("predict",),
    "p2pnode.cli.run": ("init", "run"),
    "p2pnode.cli.relay": ("relay",),
    "p2pnode.cli.check": ("check",),
    "p2pnode.cli.control": ("invite", "status", "pause", "resume", "stop", "peers"),
    "p2pnode.cli.export": ("export",),
    "p2pnode.cli.plot": ("plot",),
    "p2pnode.cli.dashboard": ("dashboard",),
    "p2pnode.cli.doctor": ("doctor",),
    "p2pnode.cli.simulate": ("simulate",),
    "p2pnode.cli.service": ("service",),
}
GROUPS = ("peers", "service")  # These have subcommands, in their module's `group`.


def application(requested: str = "") -> typer.Typer:
    """Return the application. If `requested` is a command, load only that one, to start faster."""
    statuses = ", ".join(
        f"{status.value} {status.name.lower().replace('_', ' ')}" for status in ExitStatus
    )
    app = typer.Typer(
        name="p2pnode",
        help=(
            "Peer-to-peer gossip learning: every node trains on its own data and learns from its "
            "peers. No server."
        ),
        epilog=f"Exit statuses: {statuses}.",
        callback=_options,
        no_args_is_help=True,
        add_completion=False,
        rich_markup_mode=None,
        pretty_exceptions_enable=False,
        context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 110},
    )
    modules = {name: module for module, names in COMMANDS.items() for name in names}
    for name in [requested] if requested in modules else modules:
        module = importlib.import_module(modules[name])
        if name in GROUPS:
            app.add_typer(module.group, name=name)
        else:
            app.command(cls=AddressesOptional)(getattr(module, name))
    return app


def _version(requested: bool) -> None:
    if requested:
        from p2pnode.network.libp2p.host import VERSION
        from p2pnode.node.status import installed_version

        version = installed_version() or "from its source"
        torch = installed_version("torch")
        print(
            f"p2pnode {version} (torch {torch}, libp2p {VERSION}, Python "
            f"{platform.python_version()})"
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
