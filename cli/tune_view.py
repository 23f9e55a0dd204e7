"""Format the evaluations of `p2pnode tune`."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from p2pnode.loop.notices import printable

VARIANTS = ("base", "local", "shared")
MAX_TEXT_LENGTH = 200
NO_ANSWER = "(no answer)"


def describe_evaluation(title: str, results: Mapping[str, Any]) -> str:
    """Return a table of the results of `TuningSession.evaluate`, with the expected answer."""
    counted = results["counted"]
    rows = [("", "loss", "correct" if counted else "", "answer")]
    if results["expected"]:
        rows.append(("expected", "", "", _excerpt(results["expected"])))
    for variant in VARIANTS:
        if result := results.get(variant):
            correct = f"{result['correct']} of {counted}" if counted else ""
            answer = _excerpt(result["answer"]) or NO_ANSWER
            rows.append((variant, f"{result['loss']:.3f}", correct, answer))
    width = max(len(row[2]) for row in rows)
    lines = [f'{title}: held-out examples, and the answer to "{_excerpt(results["question"])}"']
    lines += [
        f"  {name:<8} {loss:>6}  {correct:>{width}}  {answer}"
        for name, loss, correct, answer in rows
    ]
    return "\n".join(lines)


def _excerpt(text: str) -> str:
    """Other members shape the model's answers, so control characters are removed."""
    line = " ".join(printable(text).split())
    return line if len(line) <= MAX_TEXT_LENGTH else f"{line[:MAX_TEXT_LENGTH]}…"
