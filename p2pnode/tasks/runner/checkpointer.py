"""Save and restore everything that determines a training process's next steps."""

from dataclasses import dataclass
from typing import Any

from p2pnode.learning.files.checkpoint_file import MERGED_PREFIX, CheckpointFile
from p2pnode.learning.files.model_files import ModelLayout
from p2pnode.learning.files.packing import Tensors
from p2pnode.learning.learner import Learner
from p2pnode.learning.privacy.budget import CHECKPOINT_KEY, Budget
from p2pnode.learning.session import CheckpointContent
from p2pnode.protocols.encoding.streamed import Source, sources_of
from p2pnode.protocols.encoding.tensors import Schema, buffers_of, named_tensors, state_of
from p2pnode.storage.safetensors import COMPLEX
from p2pnode.tasks.running_statistics import tracked_statistics
from p2pnode.tasks.training.host import TaskHost
from p2pnode.tasks.training.local_data import UnrestrictedData
from p2pnode.tasks.training.local_steps import LocalSteps
from p2pnode.tasks.training.rng_state import restore_rng_state, save_rng_state


@dataclass(frozen=True, slots=True, kw_only=True)
class Checkpointer:
    """Collects the state of all parts of a `TaskSession`."""

    schema: Schema
    data: UnrestrictedData
    local: LocalSteps
    baseline: LocalSteps | None
    learner: Learner
    host: TaskHost
    budget: Budget | None

    def collect(self) -> CheckpointContent:
        """Return the content of a checkpoint.

        Raises:
            DiskError: The privacy budget could not be saved.
        """
        warnings: list[str] = []
        tensors: Tensors = {}
        state: dict[str, Any] = {"model": self.local.state_dict("model", tensors, warnings)}
        if self.baseline is not None:
            state["alone"] = self.baseline.state_dict("alone", tensors, warnings)
        if self.budget is not None:
            self.budget.save()  # No checkpoint may hold a step that the budget lacks.
            state[CHECKPOINT_KEY] = True
        state |= self.learner.save_state(tensors)
        for spec in self.schema.tensors:  # The schema may be wider than a half-precision model.
            for name in tensors.keys() & {f"model.{spec.name}", f"alone.{spec.name}"}:
                tensors[name] = tensors[name].to(spec.dtype)
        state["generators"] = save_rng_state(self.data.device, self.data.shard.rng, tensors)
        served = {f"{MERGED_PREFIX}.{name}": value for name, value in self._served().items()}
        return CheckpointContent(
            tensors=tensors | served,
            state=state,
            metadata=self._describe_model(tensors),
            warnings=tuple(warnings),
        )

    def restore(self, file: CheckpointFile, warnings: list[str]) -> None:
        """Restore the parts of a checkpoint that belong to the current model.

        The model may be newer than the checkpoint if this process replaces one that crashed.

        Raises:
            ConfigError: The checkpoint is damaged.
        """
        state = file.state
        if self.learner.has_local_model:  # The learner decides later whether its weights stay.
            file.copy_into(state_of(self.local.model), "model")
        if self.learner.has_ledger:
            self.local.skip_to(file.steps)
        self.learner.load_state(file)
        if self.local.steps >= file.steps:
            self.local.load_state_dict(file, state.get("model"), warnings)
        if self.baseline is not None and "alone" in state and file.fits(self.schema, "alone"):
            file.copy_into(state_of(self.baseline.model), "alone")
            self.baseline.skip_to(int(state["alone"]["steps"]))
            self.baseline.load_state_dict(file, state["alone"], warnings)
        # A private node must never repeat its random numbers.
        if self.local.steps == file.steps and self.budget is None:
            restore_rng_state(file, state.get("generators"), self.data.device, self.data.shard.rng)

    def _served(self) -> dict[str, Source]:
        """Return the tensors in which the served model differs, for `export` after a stop."""
        weights = self.learner.shared_weights()
        if weights is None:
            return {}
        served = sources_of(weights)
        if statistics := set(map(id, tracked_statistics(self.local.model))):
            with self.host.holding(weights, is_shared=True):
                buffers = buffers_of(self.local.model).items()
                served |= {name: each.clone() for name, each in buffers if id(each) in statistics}
        return served

    def _describe_model(self, tensors: Tensors) -> dict[str, str]:
        model = self.local.model
        saved = {name.removeprefix("model.") for name in tensors}
        metadata = ModelLayout.of(model).describe_file(saved)
        if complex_names := [name for name, value in named_tensors(model) if value.is_complex()]:
            metadata[COMPLEX] = " ".join(complex_names)
        return metadata
