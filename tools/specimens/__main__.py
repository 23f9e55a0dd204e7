"""Write the specimens that an installation's version of the data directory still lacks."""

import argparse
import json
import shutil
import sys
import tempfile
from pathlib import Path

from tools.specimens.archive import describe, pack
from tools.specimens.recipes import RECIPES
from tools.specimens.workshop import SpecimenError, Workshop

SPECIMENS = Path(__file__).parents[2] / "tests" / "golden" / "specimens"
# Every version marks a new database with its number.
PRINT_VERSION = """
from pathlib import Path
from p2pnode.storage.database import open_database
print(*open_database(Path("state.db"), []).execute("PRAGMA user_version").fetchone())
"""


def read_version(python: Path) -> int:
    """Return the version of the data directories that an installation writes."""
    with tempfile.TemporaryDirectory() as place:  # Python would import a checkout's package.
        return int(Workshop(python, Path(place)).run("-c", PRINT_VERSION))


def write_specimen(python: Path, version: int, name: str) -> None:
    """Write a specimen's archive, and then its manifest."""
    with tempfile.TemporaryDirectory(prefix="specimen-", dir="/tmp") as place:
        shop = Workshop(python, Path(place))
        for program in (SPECIMENS / "programs").glob("*.py"):
            shutil.copy(program, place)
        try:
            made = RECIPES[name].make(shop)
        finally:
            shop.kill_all()
        members = {member: describe(shop, member, facts) for member, facts in made.items()}
        directory = SPECIMENS / str(version)
        directory.mkdir(exist_ok=True)
        pack(shop.directory, members, directory / f"{name}.tar.xz")
    manifest = json.dumps({"version": version, "members": members}, indent=1)
    (directory / f"{name}.json").write_text(f"{manifest}\n", "utf-8")


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tools.specimens", description=__doc__)
    parser.add_argument("names", nargs="*", choices=list(RECIPES), help="default: all")
    parser.add_argument("--python", type=Path, default=Path(sys.executable))
    args = parser.parse_args()
    python = args.python.absolute()  # Resolving the link would leave a virtual environment.
    version = read_version(python)
    has_failed = False
    for name in args.names or RECIPES:
        if version < RECIPES[name].since or (SPECIMENS / str(version) / f"{name}.json").exists():
            continue
        try:
            write_specimen(python, version, name)
        except SpecimenError as error:
            print(f"{version}/{name}: {error}", file=sys.stderr)
            has_failed = True
        else:
            print(f"wrote {version}/{name}")
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
