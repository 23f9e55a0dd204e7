"""The models of the workloads. They are small, so that four members fit on two cores."""

from typing import Self

import torch
from torch import Tensor, nn
from torch.nn.functional import interpolate, max_pool2d

from benchmarks.common.data import CHARACTERS, CLASSES
from benchmarks.workloads.sites import CONTEXT, IMAGE_SIDE, MINILM, RENTAL_FEATURES, WINDOW_HOURS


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


def small_cnn() -> nn.Module:
    """Return one convolution and two linear layers."""
    return nn.Sequential(
        nn.Conv2d(1, 8, kernel_size=4, stride=2),
        nn.ReLU(),
        nn.Flatten(),
        nn.Linear(288, 40),
        nn.ReLU(),
        nn.Linear(40, CLASSES),
    )


def mlp(*, side: int = IMAGE_SIDE, has_norm: bool = False) -> nn.Module:
    """Return a classifier with one hidden layer, and optionally BatchNorm."""
    return nn.Sequential(
        nn.Flatten(),
        nn.Linear(side**2, 64, bias=not has_norm),
        nn.BatchNorm1d(64) if has_norm else nn.Identity(),
        nn.ReLU(),
        nn.Linear(64, CLASSES),
    )


def normalized_cnn() -> nn.Module:
    """Return two convolutions and two linear layers, with BatchNorm between them."""
    return nn.Sequential(
        _normalized_convolution(1, 8, stride=2),
        nn.ReLU(),
        _normalized_convolution(8, 16, stride=2),
        nn.ReLU(),
        nn.Flatten(),
        nn.Linear(16 * 4 * 4, 32, bias=False),
        nn.BatchNorm1d(32),
        nn.ReLU(),
        nn.Linear(32, CLASSES),
    )


def autoencoder(*, side: int = IMAGE_SIDE, width: int = 32) -> nn.Module:
    """Return a model that reconstructs an image from one narrow layer."""
    return nn.Sequential(
        nn.Flatten(),
        nn.Linear(side**2, width),
        nn.ReLU(),
        nn.Linear(width, side**2),
        nn.Unflatten(1, (1, side, side)),
    )


def character_model(*, width: int = 80) -> nn.Module:
    """Return a model that predicts the next character."""
    return nn.Sequential(
        nn.Embedding(CHARACTERS, 12),
        nn.Flatten(),
        nn.Linear(12 * CONTEXT, width),
        nn.LayerNorm(width),
        nn.GELU(),
        nn.Linear(width, CHARACTERS),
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


class Transformer(nn.Module):
    """A causal character model with two layers. The default size has 0.11 M parameters.

    It maps text of shape (batch, context) to logits of shape (batch, characters, context).
    """

    def __init__(self, *, width: int = 64, context: int = 32, characters: int = CHARACTERS) -> None:
        super().__init__()
        self.characters = nn.Embedding(characters, width)
        self.positions = nn.Embedding(context, width)
        layer = nn.TransformerEncoderLayer(
            width,
            nhead=4,
            dim_feedforward=4 * width,
            dropout=0.0,
            batch_first=True,
            norm_first=True,
        )
        self.body = nn.TransformerEncoder(
            layer, num_layers=2, norm=nn.LayerNorm(width), enable_nested_tensor=False
        )
        self.head = nn.Linear(width, characters)

    def forward(self, text: Tensor) -> Tensor:
        mask = nn.Transformer.generate_square_subsequent_mask(text.shape[1])
        hidden = self.characters(text) + self.positions.weight
        return self.head(self.body(hidden, mask, is_causal=True)).transpose(1, 2)


class NewHead(nn.Module):
    """A linear classifier on a frozen backbone, which stays in evaluation mode."""

    def __init__(self, backbone: nn.Module, *, features: int) -> None:
        super().__init__()
        self.backbone = backbone.requires_grad_(False).eval()
        self.head = nn.Linear(features, CLASSES)

    def train(self, mode: bool = True) -> Self:
        super().train(mode)
        self.backbone.eval()
        return self

    def forward(self, images: Tensor) -> Tensor:
        return self.head(self.backbone(images))


class UNet(nn.Module):
    """A U-Net with BatchNorm and two levels, for the background and two classes."""

    def __init__(self) -> None:
        super().__init__()
        self.top = _block(1, 8)
        self.middle = _block(8, 16, stride=2)
        self.bottom = nn.Sequential(_block(16, 32, stride=2), _block(32, 32), _block(32, 16))
        self.middle_up = _block(32, 8)
        self.top_up = nn.Sequential(_block(16, 8), nn.Conv2d(8, 3, kernel_size=1))

    def forward(self, images: Tensor) -> Tensor:
        top = self.top(images)
        middle = self.middle(top)
        hidden = self.middle_up(_joined(self.bottom(middle), middle))
        return self.top_up(_joined(hidden, top))


class PretrainedResNet(nn.Module):
    """The first three blocks of an ImageNet ResNet-18, with a new head, for 24 x 24 images."""

    def __init__(self) -> None:
        from huggingface_hub import hf_hub_download
        from safetensors.torch import load_file

        super().__init__()
        self.conv1 = nn.Conv2d(3, 64, kernel_size=7, stride=2, padding=3, bias=False)
        self.bn1 = nn.BatchNorm2d(64)
        self.layer1 = nn.Sequential(_BasicBlock(64, 64), _BasicBlock(64, 64))
        self.layer2 = nn.Sequential(_BasicBlock(64, 128))
        weights = load_file(hf_hub_download("timm/resnet18.a1_in1k", "model.safetensors"))
        self.load_state_dict({name: weights[name] for name in self.state_dict()})
        self.head = nn.Linear(128 * 3 * 3, CLASSES)

    def forward(self, images: Tensor) -> Tensor:
        hidden = self.bn1(self.conv1(images.expand(-1, 3, -1, -1))).relu()
        hidden = max_pool2d(hidden, kernel_size=3, stride=2, padding=1)
        return self.head(self.layer2(self.layer1(hidden)).flatten(1))


class ReviewClassifier(nn.Module):
    """Two layers of MiniLM with frozen word embeddings, and a new head for two classes."""

    def __init__(self) -> None:
        from transformers import AutoModelForSequenceClassification, logging

        super().__init__()
        logging.set_verbosity_error()  # It would list the layers that are left out.
        self.body = AutoModelForSequenceClassification.from_pretrained(
            MINILM, num_hidden_layers=2, num_labels=2
        )
        self.body.get_input_embeddings().requires_grad_(False)

    def forward(self, tokens: Tensor) -> Tensor:
        return self.body(input_ids=tokens, attention_mask=tokens != 0).logits


def review_adapter() -> nn.Module:
    """Return `ReviewClassifier`, of which only a LoRA adapter and the head are trained."""
    from peft import LoraConfig, get_peft_model

    model = ReviewClassifier()
    config = LoraConfig(task_type="SEQ_CLS", r=8, lora_alpha=16, target_modules=["query", "value"])
    model.body = get_peft_model(model.body, config)
    return model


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


class _BasicBlock(nn.Module):
    """Its names are those of the checkpoint."""

    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__()
        stride = outputs // inputs
        self.conv1, self.bn1 = _normalized_convolution(inputs, outputs, stride=stride)
        self.conv2, self.bn2 = _normalized_convolution(outputs, outputs)
        self.downsample = nn.Sequential()
        if stride > 1:
            self.downsample.append(nn.Conv2d(inputs, outputs, 1, stride, bias=False))
            self.downsample.append(nn.BatchNorm2d(outputs))

    def forward(self, hidden: Tensor) -> Tensor:
        change = self.bn2(self.conv2(self.bn1(self.conv1(hidden)).relu()))
        return (self.downsample(hidden) + change).relu()


def _block(inputs: int, outputs: int, *, stride: int = 1) -> nn.Module:
    return nn.Sequential(_normalized_convolution(inputs, outputs, stride=stride), nn.ReLU())


def _joined(coarse: Tensor, fine: Tensor) -> Tensor:
    return torch.cat([interpolate(coarse, scale_factor=2), fine], dim=1)


def _normalized_convolution(inputs: int, outputs: int, *, stride: int = 1) -> nn.Sequential:
    convolution = nn.Conv2d(inputs, outputs, kernel_size=3, stride=stride, padding=1, bias=False)
    return nn.Sequential(convolution, nn.BatchNorm2d(outputs))
