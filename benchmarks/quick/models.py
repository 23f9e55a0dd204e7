"""The models of the workloads. They are small, so that the check is quick."""

from __future__ import annotations

from itertools import pairwise

from torch import Tensor, nn
from torch.nn.functional import scaled_dot_product_attention

from benchmarks.common.data import CHARACTERS, CLASSES, CONTEXT

HEAD_WIDTH = 16
LAYERS = 2


class _Block(nn.Module):
    def __init__(self, width: int) -> None:
        super().__init__()
        self.attention_norm = nn.LayerNorm(width)
        self.attention_in = nn.Linear(width, 3 * width, bias=False)
        self.attention_out = nn.Linear(width, width, bias=False)
        self.mlp_norm = nn.LayerNorm(width)
        self.mlp_in = nn.Linear(width, 4 * width, bias=False)
        self.mlp_out = nn.Linear(4 * width, width, bias=False)

    def forward(self, hidden: Tensor) -> Tensor:
        projected = self.attention_in(self.attention_norm(hidden))
        query, key, value = projected.unflatten(2, (3, -1, HEAD_WIDTH)).permute(2, 0, 3, 1, 4)
        attended = scaled_dot_product_attention(query, key, value, is_causal=True)
        hidden = hidden + self.attention_out(attended.transpose(1, 2).flatten(2))
        return hidden + self.mlp_out(self.mlp_in(self.mlp_norm(hidden)).relu())


class Gpt(nn.Module):
    """A character model in the style of nanoGPT: 30,016 parameters at width 32."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.characters = nn.Embedding(CHARACTERS, width)
        self.positions = nn.Embedding(CONTEXT, width)
        self.blocks = nn.Sequential(*(_Block(width) for _ in range(LAYERS)))
        self.norm = nn.LayerNorm(width)
        self.head = nn.Linear(width, CHARACTERS, bias=False)
        # Half of GPT-2's deviation, scaled from its width of 768.
        deviation = 0.01 * (768 / width) ** 0.5
        for parameter in self.parameters():
            if parameter.dim() > 1:
                nn.init.normal_(parameter, std=deviation)

    def forward(self, text: Tensor) -> Tensor:
        hidden = self.characters(text.long()) + self.positions.weight
        return self.head(self.norm(self.blocks(hidden)))


class Lstm(nn.Module):
    """A recurrent character model."""

    def __init__(self, width: int) -> None:
        super().__init__()
        self.characters = nn.Embedding(CHARACTERS, width // 2)
        self.lstm = nn.LSTM(width // 2, width, batch_first=True)
        self.head = nn.Linear(width, CHARACTERS)

    def forward(self, text: Tensor) -> Tensor:
        hidden, _ = self.lstm(self.characters(text.long()))
        return self.head(hidden)


class Cnn(nn.Module):
    """Three strided convolutions with BatchNorm, for 28 x 28 images: 19,258 parameters."""

    def __init__(self) -> None:
        super().__init__()
        self.body = nn.Sequential()
        for inputs, outputs in pairwise((1, 16, 32, 32)):
            self.body.append(nn.Conv2d(inputs, outputs, 3, stride=2, padding=1, bias=False))
            self.body.append(nn.BatchNorm2d(outputs))
            self.body.append(nn.ReLU())
        self.head = nn.Linear(4 * 4 * 32, CLASSES)

    def forward(self, images: Tensor) -> Tensor:
        return self.head(self.body(images).permute(0, 2, 3, 1).flatten(1))
