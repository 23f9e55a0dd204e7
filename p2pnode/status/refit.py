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
    RefitObstacle.OFF: (
        "refit or sparse.check_labels is off, or it has a privacy budget, FSDP or a data cap"
    ),
    RefitObstacle.DROPS_ROUNDS: "its rounds are dropped",
    RefitObstacle.OTHER_MODEL: "its last model differs from those of the others",
    RefitObstacle.NO_LAYER: "it has no such layer",
    RefitObstacle.NO_INPUTS: "its model can't be run again (see Swarm.refit_with)",
    RefitObstacle.OTHER_LOSS: "its loss is not a plain cross-entropy",
    RefitObstacle.FEW_SAMPLES: "it has too few samples, or too few that the model gets wrong",
}
# These are worth a line even before any refit. With the others, nobody expects one.
_NOTABLE = (RefitObstacle.NO_INPUTS, RefitObstacle.OTHER_LOSS, RefitObstacle.FEW_SAMPLES)
EARLIER_MODEL = "that of an earlier model, which is better on the data of all members"
REMEDIES = {
    RefitOutcome.LACKS_MEMBERS: "unless a member was absent, its `p2pnode status` says why",
    RefitOutcome.LACKS_CLASSES: "if no site has such records, remove the model's unused outputs",
}


def describe_refit(refit: RefitStatus) -> str:
    """Return what has become of the layer and why, or nothing if there is nothing to report."""
    parts = []
    if refit.serves_earlier:
        parts.append(EARLIER_MODEL)
    elif refit.report is not None:
        parts.append(describe_report(refit.report, is_used=refit.is_used))
    if refit.obstacle in (_OBSTACLES if parts else _NOTABLE):
        parts.append(
            f"this node sends no statistics for a refit, because {_OBSTACLES[refit.obstacle]}"
        )
    return "; ".join(parts)


def describe_report(report: RefitReport, *, is_used: bool = False) -> str:
    """Return how a refit has ended."""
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
        case RefitOutcome.EARLIER_IS_BETTER:
            return (
                "not that of the earlier model which other members have kept, and which is better"
            )
        case RefitOutcome.NO_GAIN | RefitOutcome.LATEST_IS_BEST | RefitOutcome.UNCOMPARED:
            return "as trained, because a refit was not clearly better"
        case RefitOutcome.LACKS_MEMBERS:
            return (
                "as trained, because a refit needs statistics from all members that have trained "
                f"the model, and got only {report.members}"
            )
        case RefitOutcome.LACKS_CLASSES:
            return f"as trained, because no member has sent statistics of ten records of {classes}"
        case RefitOutcome.HARMS_CLASSES:
            return f"as trained, because a refit would lower the recall of {classes}"
