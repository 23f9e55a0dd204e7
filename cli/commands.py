"""The commands of `p2pnode`, as one typer application."""

import importlib
import platform
from typing import Annotated, Any

import typer
from typer.core import TyperGroup

from p2pnode.cli.options import AddressesOptional
from p2pnode.cli.render import ExitStatus

# The sections of the help. Each maps its commands to their modules.
SECTIONS = {
    "Try it out": {"demo": "p2pnode.cli.demo.command", "simulate": "p2pnode.cli.simulate.command"},
    "Train and use a model": {
        "train": "p2pnode.cli.recipes.train",
        "predict": "p2pnode.cli.recipes.predict",
        "export": "p2pnode.cli.node.export",
    },
    "Run a node": {
        "check": "p2pnode.cli.node.check",
        "init": "p2pnode.cli.node.run",
        "run": "p2pnode.cli.node.run",
        "pause": "p2pnode.cli.node.control",
        "resume": "p2pnode.cli.node.control",
        "proceed": "p2pnode.cli.node.control",
        "accept": "p2pnode.cli.node.control",
        "finish": "p2pnode.cli.node.control",
        "stop": "p2pnode.cli.node.control",
        "rollback": "p2pnode.cli.node.export",
    },
    "Connect members": {
        "invite": "p2pnode.cli.node.control",
        "peers": "p2pnode.cli.node.control",
        "relay": "p2pnode.cli.node.relay",
    },
    "Monitor and diagnose": {
        "status": "p2pnode.cli.node.control",
        "dashboard": "p2pnode.cli.node.dashboard",
        "plot": "p2pnode.cli.plot",
        "doctor": "p2pnode.cli.node.doctor",
    },
}
HELP_WIDTH = 110


class _SectionedGroup(TyperGroup):
    """Lists the commands by section. Typer itself can do so only in rich panels."""

    def format_commands(self, ctx: Any, formatter: Any) -> None:
        width = max(map(len, self.commands))
        for title, names in SECTIONS.items():
            rows = [
                (name.ljust(width), self.commands[name].get_short_help_str(HELP_WIDTH))
                for name in names
            ]
            with formatter.section(title):
                formatter.write_dl(rows)


def application(requested: str = "") -> typer.Typer:
    """Return the application. If `requested` is a command, load only that one, to start faster."""
    statuses = ", ".join(
        f"{status.value} {status.name.lower().replace('_', ' ')}" for status in ExitStatus
    )
    app = typer.Typer(
        name="p2pnode",
        cls=_SectionedGroup,
        help=(
            "Train a model together, peer to peer. Every node keeps its own data, and there is "
            "no server."
        ),
        epilog=f"Exit statuses: {statuses}.",
        callback=_options,
        no_args_is_help=True,
        add_completion=False,
        rich_markup_mode=None,
        pretty_exceptions_enable=False,
        context_settings={"help_option_names": ["-h", "--help"], "max_content_width": HELP_WIDTH},
    )
    modules = {name: module for section in SECTIONS.values() for name, module in section.items()}
    for name in [requested] if requested in modules else modules:
        module = importlib.import_module(modules[name])
        if name == "peers":  # It has subcommands.
            app.add_typer(module.group, name=name)
        else:
            app.command(cls=AddressesOptional)(getattr(module, name))
    return app


def _version(requested: bool) -> None:
    if requested:
        from p2pnode.network.libp2p.host import VERSION
        from p2pnode.node.reporting.status import installed_version

        version = installed_version() or "(source checkout)"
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
