"""The models that a member could fit to its table without p2pnode. They never leave the member."""

import zlib
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn

from p2pnode.errors import ConfigError, ErrorCode, first_line
from p2pnode.recipes.examples import Examples
from p2pnode.recipes.lbfgs import minimize
from p2pnode.recipes.network import LinearModel

try:
    import lightgbm
except OSError as error:
    raise ConfigError(
        f"LightGBM can't be loaded ({first_line(error)})",
        "install OpenMP, on macOS with `brew install libomp`",
        code=ErrorCode.MISSING_PACKAGE,
        subject="lightgbm",
    ) from None

TREES_MAX = 1000
FOLDS = 4
PATIENCE_TREES = 20
LOGIT_MAX = 12.0  # For a member that has only one of two classes.
BOOSTING = {
    "learning_rate": 0.08,
    "feature_fraction_bynode": 0.7,
    "lambda_l2": 1.0,
    "min_data_in_leaf": 10,
    "min_data_per_group": 20,  # With the default of 100, a small table can't use its categories.
    "cat_smooth": 30,
    "feature_pre_filter": False,
    "deterministic": True,
    "force_col_wise": True,
    "num_threads": 1,
    "verbosity": -1,
}


class Linear(nn.Module):
    """Logistic or ridge regression, with a standard normal prior."""

    def __init__(self, model: LinearModel, loss: Callable[[Tensor, Tensor], Tensor]) -> None:
        super().__init__()
        self.model = model
        self._loss = loss

    def fit(self, examples: Examples) -> None:
        def objective() -> Tensor:
            penalty = self.model.slopes.square().sum() + self.model.effects.square().sum()
            loss = self._loss(self.model(examples.inputs), examples.targets)
            return loss + penalty / (2 * len(examples))

        minimize(objective, list(self.parameters()))

    def forward(self, inputs: Tensor) -> Tensor:
        outputs: Tensor = self.model(inputs)
        return outputs


class Boosting(nn.Module):
    """LightGBM's trees (Ke et al. 2017). The first `fit` cross-validates their number.

    Args:
        categorical: The positions of the inputs that number categories.
        classes: The number of classes, or 0 for regression.
    """

    def __init__(self, categorical: list[int], classes: int) -> None:
        super().__init__()
        self._categorical = categorical
        self._classes = classes
        self._settings = BOOSTING | {"objective": "binary" if classes else "regression"}
        if classes > 2:
            self._settings |= {"objective": "multiclass", "num_class": classes}
        self._booster: Any = None
        self._trees = 0

    def fit(self, examples: Examples) -> None:
        data = lightgbm.Dataset(
            examples.inputs.numpy(),
            examples.targets.numpy(),
            categorical_feature=self._categorical,
            params=self._settings,
        )
        if not self._trees and len(examples) >= FOLDS:
            stopping = lightgbm.early_stopping(PATIENCE_TREES, verbose=False)
            curves = lightgbm.cv(
                self._settings, data, TREES_MAX, nfold=FOLDS, stratified=False, callbacks=[stopping]
            )
            self._trees = len(next(iter(curves.values())))
        self._booster = lightgbm.train(self._settings, data, self._trees or 1)

    def forward(self, inputs: Tensor) -> Tensor:
        if not len(inputs):  # LightGBM refuses that.
            return torch.empty((0, self._classes) if self._classes else (0,))
        raw = self._booster.predict(inputs.numpy(), raw_score=True, num_threads=1)
        scores = torch.from_numpy(raw).float()
        if self._classes == 2:
            return torch.stack([torch.zeros_like(scores), scores.clamp(-LOGIT_MAX, LOGIT_MAX)], 1)
        return scores

    def get_extra_state(self) -> Tensor:
        """Store LightGBM's text format. The checksum of zlib keeps damage from its parser."""
        packed = zlib.compress(self._booster.model_to_string().encode())
        return torch.frombuffer(bytearray(packed), dtype=torch.uint8)

    def set_extra_state(self, state: Tensor) -> None:
        text = zlib.decompress(state.numpy().tobytes()).decode()
        self._booster = lightgbm.Booster(model_str=text)
