"""Programs that produce the figures in the documentation, with their results."""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
RESULTS = ROOT / "benchmarks" / "results"
RELEASE = RESULTS / "release.jsonl"
CHECK = RESULTS / "traces.json"
CACHE = ROOT / ".cache"


class BenchmarkError(Exception):
    """A problem that is reported without a traceback. Each hint is one thing to do."""

    def __init__(self, problem: str, *hints: str) -> None:
        super().__init__("\n  hint: ".join([problem, *hints]))
