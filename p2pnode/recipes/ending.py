"""What a member does locally after training: fit its own models, blend them, and compare.

Nothing here is sent to peers. Every score comes from models and weights that were not fitted to
the scored example. The networks' best round is still chosen on those examples.
"""

import torch
from torch import Tensor, nn

from p2pnode.recipes.blend import Blend
from p2pnode.recipes.comparison import Comparison, ComparisonVerdict, compare
from p2pnode.recipes.description import ModelName, TableDescription
from p2pnode.recipes.examples import Examples
from p2pnode.recipes.optimization import fine_tune, mean_loss, predict, train_alone

BLEND_EXAMPLES_MIN = 50  # With fewer held-out examples, a member keeps the shared model.
VERDICT_EXAMPLES_MIN = 20  # Unless it has this many, on which that model is significantly worse.


class LocalEnding:
    """Trains the models that a member gets without partners.

    Attributes:
        network: The swarm's kind of model, trained alone.
        alone: Its blend with the description's rivals.
    """

    def __init__(
        self, description: TableDescription, training: Examples, validation: Examples, *, seed: int
    ) -> None:
        self._description = description
        self._training = training
        self._validation = validation
        self._seed = seed
        classes = torch.arange(len(description.classes))
        self._class_counts = (training.targets[:, None] == classes).sum(0)
        self.network = train_alone(description, training, validation, seed=seed)
        self._parts = {ModelName.NETWORK: self.network}
        self._outputs = {ModelName.NETWORK: predict(self.network, validation.inputs)}
        for name, rival in description.build_rivals().items():
            rival.fit(training)
            self._outputs[name] = predict(rival, validation.inputs)
            rival.fit(training + validation)
            self._parts[name] = rival
        self._baselines = {f"{name} alone": outputs for name, outputs in self._outputs.items()}
        self.alone = Blend(description, self._parts)
        self._baselines["blend alone"] = self.alone.fit(training, validation, self._outputs)

    @property
    def missing_classes(self) -> list[str]:
        """The classes of which this member has no training example."""
        counts = zip(self._description.classes, self._class_counts, strict=True)
        return [name for name, count in counts if not count]

    def finish(self, shared: nn.Module) -> tuple[Blend | None, Comparison | None]:
        """Blend `shared` with this member's models, and compare the result with the best of those.

        Returns:
            The blend and the comparison. Each is None if it needs more held-out examples.
        """
        validation = self._validation
        if not len(validation):
            return None, None
        targets = validation.targets
        loss = self._description.loss
        best = min(self._baselines.values(), key=lambda outputs: float(loss(outputs, targets)))
        together = predict(shared, validation.inputs)
        others = {"trivial": self._trivial_outputs().expand_as(together)} | self._baselines
        comparison = compare(alone=best, together=together, targets=targets, others=others)
        is_worse = comparison.verdict is ComparisonVerdict.WORSE
        examples_min = VERDICT_EXAMPLES_MIN if is_worse else BLEND_EXAMPLES_MIN
        if len(validation) < examples_min:
            return None, comparison
        blend, blended = self._blend_with(shared)
        others["shared"] = together
        return blend, compare(alone=best, together=blended, targets=targets, others=others)

    def _blend_with(self, shared: nn.Module) -> tuple[Blend, Tensor]:
        validation = self._validation
        loss = mean_loss(self._description, shared, validation)
        tuned = fine_tune(self._description, shared, self._training, loss=loss, seed=self._seed)
        joint = {ModelName.SHARED: shared, ModelName.FINE_TUNED: tuned}
        outputs = {name: predict(model, validation.inputs) for name, model in joint.items()}
        blend = Blend(self._description, self._parts | joint)
        return blend, blend.fit(self._training, validation, self._outputs | outputs)

    def _trivial_outputs(self) -> Tensor:
        """Return the mean label, or the classes' smoothed frequencies as logits."""
        if self._description.classes:
            return (self._class_counts + 0.5).log()
        return self._training.targets.mean()
