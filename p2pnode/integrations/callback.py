"""The base class of the callbacks for other frameworks' trainers.

It joins the swarm, swaps the shared weights into the model for evaluation and saving, and pools the
metrics on which the trainer decides. Each framework's callback decides when to do so.
"""

import math
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from torch import nn

from p2pnode.errors import ConfigError, ErrorCode, with_hints
from p2pnode.integrations.schedule import Schedule, find_conflict
from p2pnode.learning.sharing import Share
from p2pnode.loop.arguments import count_samples
from p2pnode.loop.outcome import Outcome
from p2pnode.loop.swarm import Swarm, join
from p2pnode.notices import notify

OWN_DECISIONS = with_hints(
    "warning: in an open-ended run, the trainer decides by this member's own metrics, which can "
    "cost much accuracy",
    "give the trainer a number of steps or epochs",
)
PRIVATE_DECISIONS = with_hints(
    "warning: all members are private, so the trainer decides by this member's own metrics, and "
    "members may keep different checkpoints",
    "train for a fixed number of epochs, and save the final model",
)


class TrainerClipping:
    """The attribute in which a trainer's settings hold the norm at which it clips gradients.

    While a callback has taken it over, the settings keep the norm under another name. The `Trainer`
    tells no callback of an exception, so the next callback may have to restore it.
    """

    _KEPT = "_p2pnode_max_grad_norm"

    def __init__(self, settings: object, attribute: str) -> None:
        self._settings = settings
        self._attribute = attribute

    @property
    def max_norm(self) -> float | None:
        """None if the trainer does not clip."""
        return getattr(self._settings, self._attribute) or None

    def take_over(self) -> None:
        """Keep the trainer from clipping."""
        if (max_norm := self.max_norm) is not None:
            setattr(self._settings, self._KEPT, max_norm)
            setattr(self._settings, self._attribute, 0.0)

    def give_back(self) -> None:
        """Undo `take_over`, if that was called."""
        if (max_norm := vars(self._settings).pop(self._KEPT, None)) is not None:
            setattr(self._settings, self._attribute, max_norm)


class LoopCallback:
    """The arguments and attributes of the Hugging Face and Lightning `SwarmCallback` classes.

    See `p2pnode.join` for details of the arguments. The node starts when training begins.

    Args:
        swarm: Name of the swarm.
        steps: Defaults to the trainer's number of steps, and is required if that is unknown. Pass
            `math.inf` for an open-ended run, in which each trainer decides by its own metrics.
        run: Name of the run.
        min_members: The quorum. A study should pass its number of sites.
        patience_s: Seconds to wait for a member that has failed, if a quorum remains.
        continue_finished: Whether to train further after a run that you have finished.
        samples: Number of local training samples. Defaults to the length of the training data.
        share_gradients: Whether every step uses the members' mean gradient. **A gradient can reveal
            the samples of its batch.** All members must pass it, and plan the same steps. The
            callback then takes over the trainer's clipping, and clips that mean.
        invitation: An invitation from a member. Defaults to `$P2PNODE_JOIN`.
        data_dir: Directory for the node's keys, checkpoints and log. Each node needs its own.
        config: Node settings, with the same keys as `config.toml`.
        metadata: Values that must be identical on all members, such as a vocabulary.
        share: The trainable parameters to share: a list of names, or a predicate on a name.
        timeout_s: Seconds to wait at the start for a member, or for a stalled download.

    Attributes:
        swarm: The swarm handle during training, and None otherwise.
        outcome: Which weights the model was left with, and who has trained them. None until
            training has ended.
    """

    def __init__(
        self,
        swarm: str = "default",
        *,
        steps: float | None = None,
        run: str | None = None,
        min_members: int = 1,
        patience_s: float | None = None,
        continue_finished: bool = False,
        samples: int | None = None,
        share_gradients: bool = False,
        invitation: str | None = None,
        data_dir: str | Path | None = None,
        config: Mapping[str, object] | None = None,
        metadata: Mapping[str, object] | None = None,
        share: Share = None,
        timeout_s: float | None = None,
    ) -> None:
        self._plan = steps
        self._decides_jointly = False
        self._is_preempted = False
        self._samples = samples
        self._shares_gradients = share_gradients
        self._join_swarm = partial(
            join,
            swarm=swarm,
            run=run,
            min_members=min_members,
            patience_s=patience_s,
            continue_finished=continue_finished,
            share_gradients=share_gradients,
            invitation=invitation,
            data_dir=data_dir,
            config=config,
            metadata=metadata,
            share=share,
            timeout_s=timeout_s,
        )
        self.swarm: Swarm | None = None
        self.outcome: Outcome | None = None

    def _join(
        self,
        model: nn.Module,
        loader: Any,
        *,
        steps: int,
        steps_taken: int,
        decides: bool,
        clipping: TrainerClipping,
    ) -> Swarm:
        """Join the swarm.

        Args:
            model: The model that is trained.
            loader: The training `DataLoader`, a collection of them, or None.
            steps: The trainer's number of steps, or 0 if that is unknown or unlimited.
            steps_taken: Those before the checkpoint from which it resumes, if any.
            decides: Whether it stops, lowers its rate or selects a checkpoint by a metric.
            clipping: The trainer's.

        Raises:
            ConfigError: Neither the trainer nor the user has stated the number of steps.
        """
        if self._plan is None and not steps:
            raise ConfigError(
                "the trainer's number of steps is unknown, because its data have no length or "
                "its epochs no limit",
                "pass that number to SwarmCallback as steps=, or steps=math.inf for an "
                "open-ended run, in which members end with different models",
                code=ErrorCode.INVALID_VALUE,
                subject="steps",
            )
        plan = steps if self._plan is None else self._plan
        self.outcome = None
        self._is_preempted = False
        self._decides_jointly = decides and plan != math.inf
        if decides and not self._decides_jointly:
            notify(OWN_DECISIONS)
        clipping.give_back()  # An exception may have ended the last run.
        self.swarm = self._join_swarm(
            model,
            steps=plan,
            samples=self._samples or count_samples(loader),
            resume_step=steps_taken or None,
            max_grad_norm=clipping.max_norm if self._shares_gradients else None,
        )
        self.swarm.hooks.attach()
        self.swarm.hooks.on_loader(loader)
        if self._decides_jointly and self.swarm.hooks.are_all_private():
            notify(PRIVATE_DECISIONS)
        return self.swarm

    def _check_same_schedule(self, own: Schedule, *, setting: str, hints: Sequence[str]) -> None:
        """Refuse members that start together, but would not wait for each other at the same times.

        Args:
            own: When this trainer waits.
            setting: The trainer's setting that can make the schedules differ.
            hints: What to do about that.
        """
        assert self.swarm is not None
        if self.swarm.steps or not (conflict := find_conflict(own, self.swarm.hooks)):
            return
        self.swarm.suspend()  # The corrected script must find the run unfinished.
        self.swarm = None
        line = f"members evaluate or save at different points of their plans: {conflict}"
        raise ConfigError(
            line,
            *hints,
            code=ErrorCode.CONFLICTING_SETTINGS,
            subject=setting,
        )

    def _pool(self, metrics: Mapping[str, float], *, samples: int) -> Mapping[str, float]:
        """Return the members' mean of metrics, each of which is a mean over `samples` samples."""
        if self._is_preempted and self._decides_jointly:
            return dict.fromkeys(metrics, math.nan)  # No other member has evaluated this model.
        if self.swarm is None or not (metrics and self._decides_jointly):
            return metrics
        if self.swarm.hooks.are_all_private():
            return metrics
        return self.swarm.hooks.mean(metrics, max(1, samples))

    def _hold_shared(self, *, wait: bool = False) -> None:
        """Load the shared weights until `_release_shared`. Only a planned run can wait."""
        if self.swarm is not None:
            self.swarm.hooks.hold_shared(wait=wait and not self._is_preempted)

    def _release_shared(self) -> None:
        """Restore the local weights, unless another callback has since changed the model."""
        if self.swarm is not None:
            self.swarm.hooks.release_shared()

    def _leave(self) -> None:
        """Finish the run, or leave it for the next job if this one is preempted."""
        swarm = self.swarm
        if swarm is None:
            return
        if self._is_preempted:
            swarm.hooks.call_while_waiting(lambda: None)
            swarm.suspend()
        else:
            swarm.close()
        self.outcome = swarm.outcome
        self.swarm = None
