"""Choose the learner for a task. No other code in the training process branches on the mode."""

import threading
from collections.abc import Callable, Mapping
from functools import partial

from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.ipc.messages import TrainerSettings
from p2pnode.learning.costs import check_memory, estimate_memory
from p2pnode.learning.files.blob_files import OfferedModel
from p2pnode.learning.files.sum_store import SumFiles
from p2pnode.learning.learner import Learner
from p2pnode.learning.models import ModelsLearner
from p2pnode.learning.scalars import ScalarsLearner
from p2pnode.learning.sparse.learner import unsuitable_model
from p2pnode.protocols.spsa.parameters import trainable
from p2pnode.tasks.training.batch_losses import TaskLosses, spsa_model
from p2pnode.tasks.training.host import TaskHost
from p2pnode.tasks.training.merges import TaskMerges
from p2pnode.tasks.training.rng_state import RandomStream, make_rng
from p2pnode.tasks.training.sparse import SparseTaskLearner

LEARNERS: Mapping[str, type[Learner]] = {
    "models": ModelsLearner,
    "sparse": SparseTaskLearner,
    "scalars": ScalarsLearner,
}


def learner_for(mode: str) -> type[Learner]:
    """Return the learner of a mode other than "auto", or raise ConfigError."""
    if mode not in LEARNERS:
        raise ConfigError(
            f"there is no learner for mode '{mode}'",
            f"choose from {', '.join(LEARNERS)}",
            code=ErrorCode.UNKNOWN_NAME,
            subject="mode",
        )
    return LEARNERS[mode]


def may_use_gradients(mode: str) -> bool:
    """Return True unless `mode`, which may be "auto", is known to need no gradients."""
    return mode not in LEARNERS or LEARNERS[mode].uses_gradients


def make_learner(
    host: TaskHost,
    offered: OfferedModel,
    settings: TrainerSettings,
    *,
    interrupt: threading.Event,
    beat: Callable[[], None],
) -> Learner:
    """Return the learner of `settings.mode`, which starts from the model `offered`.

    Raises:
        ConfigError: The task cannot learn in this mode, or there is too little memory.
    """
    module = host.local.model
    match settings.mode:
        case "sparse":
            try:
                parameters = trainable(module)
            except ValueError as error:
                raise unsuitable_model(error) from None
            shared = [value for name, value in parameters.items() if name in host.names]
            check_memory(estimate_memory(shared, is_loop=False), host.device)
            return SparseTaskLearner.open(host, offered, settings, beat=beat)
        case "scalars":
            data = host.signals.raw_data()
            model = spsa_model(data.task, module, settings.task, settings.swarm, settings.author)
            if not host.names.issuperset(model.shapes):
                raise ConfigError(
                    f"task '{settings.task}' keeps some parameters local (share), which scalars "
                    "mode doesn't support",
                    "share all of them",
                    "set mode to sparse",
                    code=ErrorCode.UNSUITABLE_MODE,
                    subject="share",
                )
            model.feed_watchdog(beat)
            # Map the initial weights from their blob, to avoid a second model in memory.
            model.rebase(offered.reader()())
            store = SumFiles(model.shapes, offered, code=model.config.digest, swarm=settings.swarm)
            order = partial(make_rng, settings, RandomStream.SCALAR_BATCH_ORDER)
            batches = TaskLosses(data.task, data.train, order)
            return ScalarsLearner(host, model, store, batches, interrupt, host.count_step)
        case _:
            return ModelsLearner(
                TaskMerges(host.local, host.signals, offered, host.statistics, beat), settings, beat
            )
