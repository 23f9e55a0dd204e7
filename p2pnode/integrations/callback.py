"""The base class of the callbacks for other frameworks' trainers.

It joins the swarm, swaps the shared weights into the model for evaluation and saving, and pools the
metrics on which the trainer decides. Each framework's callback decides when to do so.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping
from functools import partial
from pathlib import Path
from typing import Any

from torch import Tensor, nn

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.learning.sharing import Share
from p2pnode.loop.outcome import Outcome
from p2pnode.loop.swarm import Swarm, join
from p2pnode.notices import notify
from p2pnode.protocols.encoding.tensors import parameters_of

OWN_DECISIONS = (
    "warning: in an open-ended run, the trainer decides by this member's own metrics, which can "
    "cost much accuracy; give the trainer a number of steps or epochs"
)


class LoopCallback:
    """The arguments and attributes of the Hugging Face and Lightning `SwarmCallback` classes.

    See `p2pnode.join` for details of the arguments. The node starts when training begins.

    Args:
        swarm: Name of the swarm.
        steps: Defaults to the trainer's number of steps. Pass `math.inf` for an open-ended run, in
            which each member's trainer decides by its own metrics.
        run: Name of the run.
        min_members: Wait at the start until this many members are in the run.
        patience_s: Seconds to wait for a member that has failed. The default is 300.
        continue_finished: Whether to continue a run that you have finished. Treated as True if the
            trainer resumes from its own checkpoint.
        samples: Number of local training samples. Defaults to the length of the training data.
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
        invitation: str | None = None,
        data_dir: str | Path | None = None,
        config: Mapping[str, object] | None = None,
        metadata: Mapping[str, object] | None = None,
        share: Share = None,
        timeout_s: float | None = None,
    ) -> None:
        self._plan = steps
        self._pools_metrics = False
        self._samples = samples
        self._continue_finished = continue_finished
        self._join_swarm = partial(
            join,
            swarm=swarm,
            run=run,
            min_members=min_members,
            patience_s=patience_s,
            invitation=invitation,
            data_dir=data_dir,
            config=config,
            metadata=metadata,
            share=share,
            timeout_s=timeout_s,
        )
        self.swarm: Swarm | None = None
        self.outcome: Outcome | None = None
        # A backup of the local model while the shared weights are loaded.
        self._local_state: Mapping[str, Tensor] | None = None
        self._shared_checksums: list[float] = []  # To detect changes by other callbacks.

    def _join(
        self, model: nn.Module, loader: Any, *, steps: float, steps_taken: int, decides: bool
    ) -> Swarm:
        """Join the swarm.

        Args:
            model: The model that is trained.
            loader: The training `DataLoader`, a collection of them, or None.
            steps: The trainer's number of steps, which may be infinite.
            steps_taken: Those before the checkpoint from which it resumes, if any.
            decides: Whether it stops, lowers its rate or selects a checkpoint by a metric.
        """
        steps = steps if self._plan is None else self._plan
        self.outcome = None
        self._local_state = None  # It may be left over from a run that raised an exception.
        self._pools_metrics = decides and steps != math.inf
        if decides and not self._pools_metrics:
            notify(OWN_DECISIONS)
        self.swarm = self._join_swarm(
            model,
            steps=steps,
            samples=self._samples or count_samples(loader),
            continue_finished=bool(steps_taken) or self._continue_finished,
            resume_step=steps_taken or None,
        )
        return self.swarm

    def _check_equal_plans(self, setting: str, remedy: str) -> None:
        """Refuse evaluations that are counted in steps, unless they coincide anyway."""
        assert self.swarm is not None
        if self._pools_metrics and len(_plans(self.swarm)) > 1:
            # A member that is still in `join` would otherwise go on waiting for this one.
            self.swarm._training.mean(0.0, 0.0, caller="refusal")
            self.swarm.close(wait=False)
            self.swarm = None
            raise ConfigError(
                f"members must evaluate at the same time to decide together, but {setting} counts "
                f"steps, and their numbers of steps differ; {remedy}",
                code=ErrorCode.CONFLICTING_SETTINGS,
                subject=setting,
            )

    def _pool(self, metrics: Mapping[str, float], *, samples: int) -> Mapping[str, float]:
        """Return the members' mean of metrics, each of which is a mean over `samples` samples."""
        if self.swarm is None or not (metrics and self._pools_metrics):
            return metrics
        return self.swarm._training.mean(metrics, max(1, samples), caller="callback")

    def _swap_in_shared(self, *, is_evaluated: bool = False) -> None:
        """Load the shared weights, unless they are already loaded."""
        wait = is_evaluated and self._pools_metrics
        if wait:
            self._restore_local()
        if self.swarm is not None and self._local_state is None:
            self._local_state = self.swarm._swap.swap_in(wait=wait)
            self._shared_checksums = _checksums(self.swarm.model, self._local_state)

    def _restore_local(self) -> None:
        """Restore the local weights, unless another callback has since changed the model."""
        if self.swarm is not None and self._local_state is not None:
            if _checksums(self.swarm.model, self._local_state) == self._shared_checksums:
                self.swarm._swap.restore(self._local_state)
            self._local_state = None


def count_samples(loader: Any) -> int:
    """Return the total length of the data sets behind `loader`, or 0 if it is unknown."""
    if isinstance(loader, Mapping):
        loader = list(loader.values())
    if isinstance(loader, list | tuple):
        return sum(map(count_samples, loader))
    try:
        return len(loader.dataset)
    except (AttributeError, TypeError):  # A stream of data has no length.
        return 0


def _plans(swarm: Swarm) -> set[int]:
    """Return the plans of the members that are known so far, on all ranks."""
    return swarm._member.waiting.on_rank_zero(
        lambda: {member.plan for member in swarm.status().progress}, set[int]
    )


def _checksums(model: nn.Module, names: Collection[str]) -> list[float]:
    return [
        float(value.detach().real.float().sum())
        for name, value in parameters_of(model).items()
        if name in names
    ]
