"""The flags with which `train` chooses a run, and the messages that mention them."""

import shlex
from dataclasses import dataclass
from typing import TYPE_CHECKING, Annotated

import typer

from p2pnode.errors import ConfigError, ErrorCode, with_hints

if TYPE_CHECKING:
    from p2pnode.cli.render import Screen
    from p2pnode.config.config import Config
    from p2pnode.storage.runs import Run


RunName = Annotated[
    str | None,
    typer.Option(
        "--run", metavar="NAME", help="Name of the run. All members pass the same name, or none."
    ),
]
Continue = Annotated[
    bool,
    typer.Option("--continue", help="Train the last run's model further, instead of a new model."),
]


@dataclass(frozen=True, slots=True, kw_only=True)
class RunFlags:
    """The run that a command asks for. `p2pnode.join` decides, together with the other members.

    Attributes:
        name: The run's name, or an empty string.
        continues: The value of `--continue`.
        last: This member's last run of that name.
    """

    name: str
    continues: bool
    last: Run | None

    @staticmethod
    def read(settings: Config, *, continues: bool) -> RunFlags:
        """Look up the run that the node's settings name. Raises `ConfigError`."""
        from p2pnode.storage.runs import find_run, read_runs

        last = find_run(read_runs(settings.data_dir), settings.run)
        continues |= settings.serve
        if last is not None and last.keeps_name and not continues:
            raise ConfigError(
                f"the run '{last.name}' is finished, and its model stays",
                "to train that model further, pass --continue, and for a new model, another name "
                "with --run",
                code=ErrorCode.RUN_FINISHED,
                subject="--run",
            )
        return RunFlags(name=last.name if last else settings.run, continues=continues, last=last)

    @property
    def resumed(self) -> Run | None:
        """The run that this member resumes, unless the other members have moved on."""
        return self.last if self.last and (self.continues or not self.last.is_finished) else None

    def announce_new_run(self, screen: Screen, *, is_invited: bool) -> None:
        """Explain why a repeated command does not resume."""
        if self.last is not None and self.resumed is None:
            action = "waits for the creator to start" if is_invited else "starts"
            screen.message(
                with_hints(
                    f"your last run is finished, so this {action} a new run",
                    "to train the last model further, pass --continue",
                )
            )

    def partner_command(self, invitation: str, data: str) -> str:
        """Return the line with which new and returning members enter the same run."""
        words = ["p2pnode", "train", invitation]
        if self.name:
            words += ["--run", self.name]
        if self.continues and self.last is not None:
            words.append("--continue")
        return shlex.join([*words, data])
