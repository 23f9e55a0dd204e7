"""What two malicious members cost the other 18, by mode and by merge rule.

The runs are variants of the scenario `attacks`, on skewed digits. The attackers go on during the
last merges. A score is the accuracy of the worst honest node, in percent.
"""

from collections.abc import Mapping
from functools import partial
from statistics import fmean
from typing import Any

from benchmarks.common.jobs import Measurement
from benchmarks.common.records import Record, Runs, cell, markdown
from benchmarks.common.simulation import simulate
from p2pnode.protocols.merging import RULES

CONTROL = "no attack"
MODEL_ATTACKS = ("flip10", "scale3", "alie", "ipm", "adaptive", "labelflip", "ages+samples")
RULE_ATTACKS = ("flip10", "alie")
_KEYS = {"seconds": 17.0, "quiet_s": 6.0, "evaluate_s": 1e6}


def _model_cases(attacks: tuple[str, ...], **keys: Any) -> dict[str, dict[str, Any]]:
    return {attack or CONTROL: {"attack": attack, **keys} for attack in ("", *attacks)}


def _ledger_cases(**keys: Any) -> dict[str, dict[str, Any]]:
    honest = {"attack": "", **keys}
    return {CONTROL: honest, "poisoners": honest | {"poisoners": 2}}


# The keys of each run, and the minutes of a seed.
ROWS: dict[str, tuple[dict[str, dict[str, Any]], float]] = {
    "sparse": (_ledger_cases(mode="sparse"), 0.5),
    "scalars": (_ledger_cases(mode="scalars", seconds=76.0), 1),  # Its steps gain less.
    "models": (_model_cases(MODEL_ATTACKS, mode="models"), 1.5),
    # This is time for about five rounds, in which the attackers may never be sampled.
    "modest": (_model_cases(MODEL_ATTACKS, mode="modest"), 0.3),
    "modest-long": (_model_cases(MODEL_ATTACKS, mode="modest", seconds=46.0), 1),
}


def measure(cases: Mapping[str, Mapping[str, Any]], seed: int, **keys: Any) -> Record:
    """Return the score of each case."""
    scores = {}
    for name, case in cases.items():
        (run,) = simulate(scenario="attacks", seed=seed, **{**_KEYS, **keys, **case}).values()
        scores[name] = round(100 * run.series[-1].accuracy_min, 2)
    return scores


MEASUREMENTS = [
    *(
        Measurement(name=f"attacks/{name}", run=partial(measure, cases), minutes=minutes)
        for name, (cases, minutes) in ROWS.items()
    ),
    *(
        Measurement(
            name=f"merge_rules/{rule}",
            run=partial(measure, _model_cases(RULE_ATTACKS), merge=rule),
            minutes=0.5,
        )
        for rule in RULES
    ),
]


def modes_table(results: Mapping[str, Runs]) -> str:
    """Return for each mode the attack that has cost the most."""
    rows = []
    for mode, runs in results.items():
        attacks = [name for name in runs[0] if name != CONTROL]
        _, worst = min((fmean(run[name] for run in runs), name) for name in attacks)
        rows.append([f"`{mode}`", cell(runs, CONTROL), cell(runs, worst), f"`{worst}`"])
    return markdown(["mode", "no attack, %", "under the worst attack, %", "that attack"], rows)


def rules_table(results: Mapping[str, Runs]) -> str:
    """Return a line for each merge rule."""
    cases = [CONTROL, *RULE_ATTACKS]
    rows = [[rule, *(cell(runs, case) for case in cases)] for rule, runs in results.items()]
    return markdown(["merge rule", *cases], rows)
