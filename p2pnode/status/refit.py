"""Describe the refit of a classifier's last layer in one line."""

from p2pnode.protocols.api.refit import (
    LOSS_UNITS,
    NAMED_CLASSES_MAX,
    RefitObstacle,
    RefitOutcome,
    RefitReport,
    RefitStatus,
)

_OBSTACLES = {
    RefitObstacle.OFF: "a setting, a privacy budget, a data cap or sharding turns that off",
    RefitObstacle.DROPS_ROUNDS: "its rounds are dropped",
    RefitObstacle.NO_LAYER: "it has no such layer",
    RefitObstacle.NO_INPUTS: "its model can't be run again (see Swarm.refit_with)",
    RefitObstacle.OTHER_LOSS: "its loss is not a plain cross-entropy",
    RefitObstacle.FEW_SAMPLES: "it has too few samples, or too few that the model gets wrong",
}
# These are worth a line even before any refit. With the others, nobody expects one.
_NOTABLE = (RefitObstacle.NO_INPUTS, RefitObstacle.OTHER_LOSS, RefitObstacle.FEW_SAMPLES)


def describe_refit(refit: RefitStatus) -> str:
    """Return what has become of the layer and why, or nothing if there is nothing to say."""
    parts = []
    if refit.report is not None:
        parts.append(_describe_report(refit.report, is_used=refit.is_used))
    if refit.obstacle in (_OBSTACLES if parts else _NOTABLE):
        parts.append(f"this node sends no sums for a refit, because {_OBSTACLES[refit.obstacle]}")
    return "; ".join(parts)


def _describe_report(report: RefitReport, *, is_used: bool) -> str:
    classes = ", ".join(map(str, report.classes))
    classes = f"class {classes}" if len(report.classes) == 1 else f"classes {classes}"
    classes += ", ..." * (len(report.classes) == NAMED_CLASSES_MAX)
    match report.outcome:
        case RefitOutcome.KEPT if not is_used:
            return "as trained, until the next refit"
        case RefitOutcome.KEPT:
            before = report.loss_before / LOSS_UNITS
            after = report.loss_after / LOSS_UNITS
            return f"refit by {report.members} members; held-out loss {before:g} to {after:g}"
        case RefitOutcome.NO_GAIN:
            return "as trained, because a refit was not clearly better"
        case RefitOutcome.ONE_MEMBER:
            return "as trained, because only one member has sent sums for a refit"
        case RefitOutcome.LACKS_CLASSES:
            return f"as trained, because no member has sent sums of ten records of {classes}"
        case RefitOutcome.HARMS_CLASSES:
            return f"as trained, because a refit would lower the recall of {classes}"
