"""Runs a benchmark: `python -m benchmarks NAME [ARGUMENTS]`. Without a name, lists them all.

A benchmark is a module or a package in this directory that can be run as a program. Only the
chosen benchmark is imported, because several need optional packages.
"""

import ast
import runpy
import signal
import sys
from pathlib import Path

from benchmarks import ROOT, BenchmarkError

MAIN_GUARD = 'if __name__ == "__main__":'
USAGE_ERROR = 2
INTERRUPTED = 130


def find_programs() -> dict[str, Path]:
    """Return the main file of each benchmark by name."""
    programs = {}
    for path in sorted(Path(__file__).parent.glob("[a-z]*")):
        file = path if path.suffix == ".py" else path / "__main__.py"
        if file.is_file() and MAIN_GUARD in file.read_text("utf-8"):
            programs[path.stem] = file
    return programs


def usage(programs: dict[str, Path]) -> str:
    """Return the names of the programs, with the first line of their docstrings."""
    lines = ["usage: python -m benchmarks NAME [ARGUMENTS]", ""]
    for name, file in programs.items():
        docstring = ast.get_docstring(ast.parse(file.read_text("utf-8"))) or name
        lines.append(f"  {name:<10} {docstring.splitlines()[0]}")
    return "\n".join(lines)


def main() -> None:
    """Run the benchmark that the first argument names, with the remaining arguments."""
    programs = find_programs()
    name = sys.argv.pop(1) if len(sys.argv) > 1 else "--help"
    if name in ("-h", "--help"):
        print(usage(programs))
        return
    if name not in programs:
        print(f"unknown benchmark {name!r}\n{usage(programs)}", file=sys.stderr)
        sys.exit(USAGE_ERROR)
    module = ".".join(programs[name].relative_to(ROOT).with_suffix("").parts)
    try:
        runpy.run_module(module, run_name="__main__", alter_sys=True)
    except BenchmarkError as error:
        sys.exit(f"error: {error}")
    except ModuleNotFoundError as error:
        sys.exit(f"error: {error}\n  hint: follow the setup in benchmarks/README.md")
    except KeyboardInterrupt:
        sys.exit(INTERRUPTED)


if __name__ == "__main__":
    for number in (signal.SIGTERM, signal.SIGHUP):  # Like Ctrl-C, they stop the running jobs too.
        if signal.getsignal(number) is signal.SIG_DFL:
            signal.signal(number, signal.default_int_handler)
    main()
