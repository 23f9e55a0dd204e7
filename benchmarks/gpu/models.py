"""GPT-2's transformer and the ResNets, in the sizes that the rows name."""

import math
from collections.abc import Callable, Sequence
from functools import partial

import torch
from torch import Tensor, nn
from torch.nn import functional

HEAD_WIDTH = 64
INITIAL_DEVIATION = 0.02
GPT2_VOCABULARY = 50_304  # Rounded up to a multiple of 64.
BOTTLENECK_EXPANSION = 4


class Gpt(nn.Module):
    """Maps tokens of shape (batch, context) to logits of shape (batch, context, vocabulary)."""

    def __init__(
        self, *, layers: int, width: int, vocabulary: int = 256, context: int = 512
    ) -> None:
        super().__init__()
        self.context = context
        self.tokens = nn.Embedding(vocabulary, width)
        self.positions = nn.Embedding(context, width)
        self.blocks = nn.Sequential(*(_TransformerBlock(width) for _ in range(layers)))
        self.norm = nn.LayerNorm(width)
        for name, parameter in self.named_parameters():
            if name.endswith(("output.weight", "down.weight")):
                nn.init.normal_(parameter, std=INITIAL_DEVIATION / math.sqrt(2 * layers))
            elif parameter.dim() > 1:
                nn.init.normal_(parameter, std=INITIAL_DEVIATION)

    def forward(self, tokens: Tensor) -> Tensor:
        hidden = self.tokens(tokens) + self.positions.weight
        return functional.linear(self.norm(self.blocks(hidden)), self.tokens.weight)

    def random_batch(self, size: int) -> tuple[Tensor, Tensor]:
        """Return inputs and targets on the model's device."""
        shape = (2, size, self.context)
        tokens = torch.randint(self.tokens.num_embeddings, shape, device=self.tokens.weight.device)
        return tokens[0], tokens[1]


class ResNet(nn.Module):
    """The network of He et al. 2015, arXiv 1512.03385.

    Args:
        blocks: The number of residual blocks in each stage.
        width: Of the first stage.
        is_imagenet: Whether it has bottleneck blocks, for color images of 224 x 224 pixels in 1,000
            classes. Otherwise it has basic blocks, for small gray images in ten classes.
    """

    def __init__(
        self, blocks: Sequence[int], *, width: int = 64, is_imagenet: bool = False
    ) -> None:
        super().__init__()
        if is_imagenet:
            self.image_shape = (3, 224, 224)
            stem = _convolution(3, width, size=7, stride=2)
            self.body = nn.Sequential(stem, nn.ReLU(), nn.MaxPool2d(3, stride=2, padding=1))
        else:
            self.image_shape = (1, 28, 28)
            self.body = nn.Sequential(_convolution(1, width, size=3), nn.ReLU())
        channels = width
        for stage, count in enumerate(blocks):
            for position in range(count):
                stride = 2 if stage > 0 and position == 0 else 1
                block = _Residual(
                    channels, width * 2**stage, stride=stride, is_bottleneck=is_imagenet
                )
                self.body.append(block)
                channels = block.outputs
        self.head = nn.Linear(channels, 1000 if is_imagenet else 10)

    def forward(self, images: Tensor) -> Tensor:
        hidden = self.body(images.contiguous(memory_format=torch.channels_last))
        return self.head(hidden.mean(dim=(2, 3)))

    def random_batch(self, size: int) -> tuple[Tensor, Tensor]:
        """Return inputs and targets on the model's device."""
        device = self.head.weight.device
        images = torch.randn(size, *self.image_shape, device=device)
        return images, torch.randint(self.head.out_features, (size,), device=device)


MODELS: dict[str, Callable[[], Gpt | ResNet]] = {
    "gpt0": partial(Gpt, layers=1, width=64, context=32),
    "gpt11": partial(Gpt, layers=6, width=384),
    "gpt85": partial(Gpt, layers=12, width=768),
    "124M": partial(Gpt, layers=12, width=768, vocabulary=GPT2_VOCABULARY, context=1024),
    "1B": partial(Gpt, layers=18, width=2048, vocabulary=GPT2_VOCABULARY, context=1024),
    "resnet0": partial(ResNet, (1, 1), width=8),
    "resnet18": partial(ResNet, (2, 2, 2, 2)),
    "resnet50": partial(ResNet, (3, 4, 6, 3), is_imagenet=True),
}


def build_model(name: str, *, device: torch.device, seed: int) -> Gpt | ResNet:
    """Return a model whose initial weights follow from the seed."""
    torch.manual_seed(seed)
    with device:
        model = MODELS[name]()
    return model.to(memory_format=torch.channels_last)


def count_parameters(model: nn.Module) -> int:
    return sum(parameter.numel() for parameter in model.parameters())


def compute_loss(model: nn.Module, inputs: Tensor, targets: Tensor) -> Tensor:
    """Return the mean cross-entropy. A GPU computes the model in bfloat16."""
    with torch.autocast(inputs.device.type, torch.bfloat16, enabled=inputs.is_cuda):
        return functional.cross_entropy(model(inputs).flatten(0, -2), targets.flatten())


class _TransformerBlock(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.attention_norm = nn.LayerNorm(width)
        self.projection = nn.Linear(width, 3 * width, bias=False)
        self.output = nn.Linear(width, width, bias=False)
        self.perceptron_norm = nn.LayerNorm(width)
        self.up = nn.Linear(width, 4 * width, bias=False)
        self.down = nn.Linear(4 * width, width, bias=False)

    def forward(self, hidden: Tensor) -> Tensor:
        projected = self.projection(self.attention_norm(hidden))
        query, key, value = projected.unflatten(2, (3, -1, HEAD_WIDTH)).permute(2, 0, 3, 1, 4)
        attended = functional.scaled_dot_product_attention(query, key, value, is_causal=True)
        hidden = hidden + self.output(attended.transpose(1, 2).flatten(2))
        return hidden + self.down(functional.gelu(self.up(self.perceptron_norm(hidden))))


class _Residual(nn.Module):
    def __init__(self, inputs: int, width: int, *, stride: int, is_bottleneck: bool) -> None:
        super().__init__()
        if is_bottleneck:
            self.outputs = BOTTLENECK_EXPANSION * width
            self.branch = nn.Sequential(
                _convolution(inputs, width, size=1),
                nn.ReLU(),
                _convolution(width, width, size=3, stride=stride),
                nn.ReLU(),
                _convolution(width, self.outputs, size=1),
            )
        else:
            self.outputs = width
            self.branch = nn.Sequential(
                _convolution(inputs, width, size=3, stride=stride),
                nn.ReLU(),
                _convolution(width, width, size=3),
            )
        self.shortcut: nn.Module = nn.Identity()
        if stride > 1 or inputs != self.outputs:
            self.shortcut = _convolution(inputs, self.outputs, size=1, stride=stride)

    def forward(self, hidden: Tensor) -> Tensor:
        return (self.shortcut(hidden) + self.branch(hidden)).relu()


def _convolution(inputs: int, outputs: int, *, size: int, stride: int = 1) -> nn.Sequential:
    convolution = nn.Conv2d(inputs, outputs, size, stride=stride, padding=size // 2, bias=False)
    nn.init.kaiming_normal_(convolution.weight, mode="fan_out", nonlinearity="relu")
    return nn.Sequential(convolution, nn.BatchNorm2d(outputs))
