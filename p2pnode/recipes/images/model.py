"""The model for images: logistic regression on a frozen backbone's features (a linear probe).

Only the classifier is trained and exchanged. Features are centered with the swarm's mean, and
divided by one standard deviation for all of them, which keeps the backbone's distances.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass
from typing import Any, ClassVar

import torch
from torch import Tensor, nn

from p2pnode.recipes.images.backbone import IMAGE_SIZE, BackboneSpec
from p2pnode.recipes.images.onnx_export import export_image_model
from p2pnode.recipes.manifest import ModelKind
from p2pnode.recipes.supervised.modality import Description, ParameterGroup
from p2pnode.recipes.supervised.result import escape_markdown
from p2pnode.recipes.tables.columns import invalid_description, parse_names
from p2pnode.tasks.metric_sums import CLASSES_MAX

MAGNITUDE_MAX = 1e9  # Bounds the features' mean, their deviation, and its inverse.
LOGIT_STEP = 0.4  # The learning rate times the number of features. Not tuned.


@dataclass(frozen=True)
class ImageDescription(Description):
    """The model and the preprocessing for images.

    Attributes:
        backbone: The model that computes the features.
        class_names: The classes of all members.
        mean: The mean of each feature over the swarm's training images.
        deviation: The root mean square of the centered features.
    """

    kind: ClassVar[ModelKind] = ModelKind.IMAGES
    batch_size: ClassVar[int] = 64

    backbone: BackboneSpec
    class_names: tuple[str, ...]
    mean: tuple[float, ...]
    deviation: float

    @classmethod
    def parse(cls, value: object) -> ImageDescription:
        """Validate the result of a peer's `to_json`. Raises ConfigError."""
        match value:
            case {
                "kind": cls.kind,
                "backbone": backbone,
                "classes": [_, _, *_] as names,
                "mean": [*mean],
                "deviation": int() | float() as deviation,
            }:
                spec = BackboneSpec.parse(backbone)
            case _:
                raise invalid_description("expected a backbone, classes, a mean and a deviation")
        is_bounded = all(isinstance(x, int | float) and abs(x) <= MAGNITUDE_MAX for x in mean)
        if len(mean) != spec.features or not is_bounded:
            raise invalid_description("the mean of the features is malformed")
        if not 1 / MAGNITUDE_MAX <= deviation <= MAGNITUDE_MAX:
            raise invalid_description("the deviation of the features is out of range")
        classes = parse_names(names, "classes", CLASSES_MAX)
        return cls(spec, classes, tuple(map(float, mean)), float(deviation))

    def to_json(self) -> dict[str, Any]:
        return {
            "kind": self.kind.value,
            "backbone": asdict(self.backbone),
            "classes": list(self.classes),
            "deviation": self.deviation,
            "mean": list(self.mean),
        }

    @property
    def classes(self) -> tuple[str, ...]:
        return self.class_names

    def parameter_groups(self, model: nn.Module) -> list[ParameterGroup]:
        return [ParameterGroup(list(model.parameters()), LOGIT_STEP / self.backbone.features)]

    def standardize(self, features: Tensor) -> Tensor:
        """Return the model's inputs for the backbone's outputs, of shape (images, features)."""
        return (features - torch.tensor(self.mean)) / self.deviation

    def build_model(self) -> nn.Linear:
        model = nn.Linear(self.backbone.features, len(self.classes))
        for parameter in model.parameters():
            nn.init.zeros_(parameter)
        return model

    def export_onnx(self, model: nn.Module) -> bytes:
        state = model.state_dict()
        weight = state["weight"] / self.deviation
        bias = state["bias"] - weight @ torch.tensor(self.mean)
        return export_image_model(self.backbone, self.classes, weight=weight, bias=bias)

    def to_markdown(self) -> str:
        backbone = self.backbone
        revision = f" (revision {backbone.commit})" if backbone.commit else ""
        return "\n".join(
            [
                f"It is a linear classifier on {backbone.features:,} features of the frozen "
                f"backbone {escape_markdown(backbone.name + revision)}, whose license applies. "
                f"Images are scaled to {IMAGE_SIZE} x {IMAGE_SIZE} pixels.",
                "",
                f"- Classes: {escape_markdown(', '.join(self.classes))}",
                "- ONNX input: `image`, uint8 RGB of shape (height, width, 3)",
                "- ONNX outputs: `prediction`, and `probabilities` in the order of the classes",
            ]
        )
