"""Choose the learner for a mode. No other code in the training process branches on the mode."""

from __future__ import annotations

from collections.abc import Mapping

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.protocols.encoding.tensors import Schema
from p2pnode.protocols.merging import rule_named
from p2pnode.protocols.merging.base import MergeRule
from p2pnode.training.learners.base import Learner
from p2pnode.training.learners.models import ModelsLearner
from p2pnode.training.learners.scalars import ScalarsLearner
from p2pnode.training.learners.sparse import SparseLearner
from p2pnode.training.messages import TrainerSettings
from p2pnode.training.privacy.signals import DataSignals

LEARNERS: Mapping[str, type[Learner]] = {
    "models": ModelsLearner,
    "sparse": SparseLearner,
    "scalars": ScalarsLearner,
}


def learner_for(mode: str) -> type[Learner]:
    """Return the learner of a mode other than "auto", or raise ConfigError."""
    if mode not in LEARNERS:
        raise ConfigError(
            f"there is no learner for mode '{mode}'; choose from {', '.join(LEARNERS)}",
            code=ErrorCode.UNKNOWN_NAME,
            subject="mode",
        )
    return LEARNERS[mode]


def may_use_gradients(mode: str) -> bool:
    """Return True unless `mode`, which may be "auto", is known to need no gradients."""
    return mode not in LEARNERS or LEARNERS[mode].uses_gradients


def make_merge_rule(settings: TrainerSettings, schema: Schema, signals: DataSignals) -> MergeRule:
    """Return the configured merge rule, fitted to the task's model if the mode merges models.

    Raises:
        ConfigError: There is no such rule.
    """
    try:
        rule = rule_named(settings.merge)
    except (KeyError, ValueError) as error:
        reason = error.args[0] if error.args else settings.merge
        raise ConfigError(
            f"merge rule '{settings.merge}' can't be used: {reason}",
            code=ErrorCode.UNKNOWN_NAME,
            subject="merge",
        ) from None
    return rule if LEARNERS[settings.mode].has_ledger else signals.fit_merge_rule(rule, schema)
