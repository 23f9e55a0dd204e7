"""Text snapshots of the interfaces that CONTRIBUTING.md promises to keep.

After a compatible change, run `python -m tools.snapshots` and review the diff.
"""

from pathlib import Path

from tests.golden import downloads, ledgers, payloads
from tools import interfaces

DIRECTORY = Path(__file__).parents[1] / "tests" / "golden"
SNAPSHOTS = {
    "python-api.txt": interfaces.python_api,
    "settings.txt": interfaces.settings,
    "commands.txt": interfaces.commands,
    "payloads.txt": payloads.payloads,
    "downloads.txt": downloads.downloads,
    "ledgers.txt": ledgers.ledgers,
}


def write() -> None:
    for name, describe in SNAPSHOTS.items():
        (DIRECTORY / name).write_text("".join(f"{line}\n" for line in describe()), "utf-8")


if __name__ == "__main__":
    write()
