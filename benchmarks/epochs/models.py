"""The models of the workloads. They are small, so that four members fit on two cores."""

from __future__ import annotations

from torch import Tensor, nn

from benchmarks.common.data import CLASSES
from benchmarks.epochs.sites import IMAGE_SIDE, RENTAL_FEATURES, WINDOW_HOURS


def cnn() -> nn.Module:
    """Return two convolutions and two linear layers, with dropout and no normalization."""
    return nn.Sequential(
        nn.Conv2d(1, 16, kernel_size=4, stride=2, padding=1),
        nn.ReLU(),
        nn.Conv2d(16, 32, kernel_size=3, stride=2),
        nn.ReLU(),
        nn.Flatten(),
        nn.Dropout(0.2),
        nn.Linear(32 * 3 * 3, 64),
        nn.ReLU(),
        nn.Linear(64, CLASSES),
    )


def mlp() -> nn.Module:
    """Return a classifier with one hidden layer."""
    return nn.Sequential(
        nn.Flatten(), nn.Linear(IMAGE_SIDE**2, 64), nn.ReLU(), nn.Linear(64, CLASSES)
    )


def regressor() -> nn.Module:
    """Return a smooth network with one hidden layer, which suits L-BFGS."""
    hidden = nn.Linear(WINDOW_HOURS * RENTAL_FEATURES, 16)
    return nn.Sequential(nn.Flatten(), hidden, nn.Tanh(), nn.Linear(16, 1), nn.Flatten(0))


def vision_transformer() -> nn.Module:
    """Return an untrained ViT from the transformers package, with four patches and one layer."""
    from transformers import ViTConfig, ViTForImageClassification

    config = ViTConfig(
        image_size=IMAGE_SIDE,
        patch_size=IMAGE_SIDE // 2,
        num_channels=1,
        hidden_size=32,
        intermediate_size=64,
        num_hidden_layers=1,
        num_attention_heads=2,
        initializer_range=0.1,  # The default suits a width of 768.
        num_labels=CLASSES,
    )
    return ViTForImageClassification(config)


def resnet() -> nn.Module:
    """Return a ResNet with BatchNorm and two residual blocks."""
    return nn.Sequential(
        _normalized_convolution(1, 16, stride=2),
        nn.ReLU(),
        _Residual(16),
        _normalized_convolution(16, 32, stride=2),
        nn.ReLU(),
        _Residual(32),
        nn.AdaptiveAvgPool2d(1),
        nn.Flatten(),
        nn.Linear(32, CLASSES),
    )


class Forecaster(nn.Module):
    """An LSTM that predicts one number from a window."""

    def __init__(self) -> None:
        super().__init__()
        self.lstm = nn.LSTM(RENTAL_FEATURES, 32, batch_first=True)
        self.head = nn.Linear(32, 1)

    def forward(self, windows: Tensor) -> Tensor:
        hidden, _ = self.lstm(windows)
        return self.head(hidden[:, -1]).squeeze(1)


class _Residual(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.first = _normalized_convolution(width, width)
        self.second = _normalized_convolution(width, width)

    def forward(self, hidden: Tensor) -> Tensor:
        return (hidden + self.second(self.first(hidden).relu())).relu()


def _normalized_convolution(inputs: int, outputs: int, *, stride: int = 1) -> nn.Module:
    convolution = nn.Conv2d(inputs, outputs, kernel_size=3, stride=stride, padding=1, bias=False)
    return nn.Sequential(convolution, nn.BatchNorm2d(outputs))
