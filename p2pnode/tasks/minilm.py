"""MiniLM: a small pretrained BERT that turns sentences into vectors of 384 numbers.

Owns the download of its weights and its tokeniser from the Hugging Face hub, and their check. Must
never use files whose SHA-256 isn't the one known here: nodes that share directions must start from
the same bits. `transformers` isn't used: its blocks compute for padding too, which takes 1.6 times
as long, and its import takes 4 s.

Source: MiniLM, Wang et al. 2020, arXiv 2002.10957; weights sentence-transformers/all-MiniLM-L6-v2,
Apache 2.0; the blocks are BERT's, Devlin et al. 2018, arXiv 1810.04805.
"""

from __future__ import annotations

import hashlib
from functools import cache
from pathlib import Path

import torch
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.nn.functional import gelu, linear, scaled_dot_product_attention

from p2pnode.errors import ConfigError

WIDTH = 384
HEADS = 12
LAYERS = 6
INNER = 1536
EPSILON = 1e-12  # of the normalisations
# Of a sentence, with its two marks; 4 % of the review sentences are longer and are cut.
TOKENS_MAX = 48
PADDING = 0  # the token for no word

REPOSITORY = "sentence-transformers/all-MiniLM-L6-v2"
REVISION = "1110a243fdf4706b3f48f1d95db1a4f5529b4d41"
_FILES_SHA256 = {
    "model.safetensors": "53aa51172d142c89d9012cce15ae4d6cc0ca6895895114379cacb4fab128d9db",
    "tokenizer.json": "be50c3628f2bf5bb5e3a7f17b1f74611b2561a3a27eeab05e5aa30f411572037",
}
_MISSING = "this task needs a language model; run: pip install huggingface_hub 'tokenizers<1'"


class MiniLM(nn.Module):
    """Encoder of tokens (n, length) int64, padded with `PADDING`; returns the output of the first
    `count` blocks (n, length, 384).

    The length of the output is that of the longest sentence. Padding is all zeros there, and
    nothing else is.
    """

    words: Tensor
    places: Tensor

    def __init__(self, words: Tensor, places: Tensor) -> None:
        super().__init__()
        self.register_buffer("words", words, persistent=False)
        self.register_buffer("places", places, persistent=False)
        self.norm = nn.LayerNorm(WIDTH, eps=EPSILON)
        self.blocks = nn.ModuleList(
            nn.TransformerEncoderLayer(
                WIDTH, HEADS, INNER, 0.0, "gelu", layer_norm_eps=EPSILON, batch_first=True
            )
            for _ in range(LAYERS)
        )

    def forward(self, tokens: Tensor, count: int = LAYERS) -> Tensor:
        real = tokens != PADDING
        longest = int(real.sum(1).max())
        tokens = tokens[:, :longest]
        real = real[:, :longest]
        hidden: Tensor = self.norm(self.words[tokens] + self.places[:longest]) * real.unsqueeze(2)
        for block in self.blocks[:count]:
            hidden = through(block, hidden, real)
        return hidden


def through(block: nn.Module, hidden: Tensor, real: Tensor) -> Tensor:
    """Return the output of `block`, of torch's encoder, for sentences (n, length, 384) whose tokens
    are `real` (n, length).

    Padding is all zeros. Only attention, the lesser part, is computed for it: half of the time of
    the block's own forward pass.
    """
    assert isinstance(block, nn.TransformerEncoderLayer)
    attention = block.self_attn
    each = hidden[real]
    parts = hidden.new_zeros(*real.shape, 3 * WIDTH)
    parts[real] = linear(each, attention.in_proj_weight, attention.in_proj_bias)
    query, key, value = parts.view(*real.shape, 3, HEADS, WIDTH // HEADS).permute(2, 0, 3, 1, 4)
    heard = scaled_dot_product_attention(query, key, value, attn_mask=real[:, None, None, :])
    each = block.norm1(each + attention.out_proj(heard.transpose(1, 2).flatten(2)[real]))
    made = torch.zeros_like(hidden)
    made[real] = block.norm2(each + block.linear2(gelu(block.linear1(each))))
    return made


def mean(hidden: Tensor) -> Tensor:
    """Return the vectors (n, 384) of sentences (n, length, 384), with zeros for padding: the mean
    over all but padding.
    """
    return hidden.sum(1) / hidden.any(2).sum(1, keepdim=True)


def tokenise(sentences: list[str]) -> Tensor:
    """Return sentences as tokens (n, TOKENS_MAX) int64. Raises ConfigError as `pretrained` does."""
    try:
        from tokenizers import Tokenizer
    except ImportError:
        raise ConfigError(_MISSING) from None
    if not hasattr(Tokenizer, "enable_truncation"):  # tokenizers 1.0 has other methods
        raise ConfigError(_MISSING)
    tokenizer = Tokenizer.from_file(str(_file("tokenizer.json")))
    tokenizer.enable_truncation(TOKENS_MAX)
    tokenizer.enable_padding(length=TOKENS_MAX, pad_id=PADDING)
    return torch.tensor([encoded.ids for encoded in tokenizer.encode_batch(sentences)])


def pretrained() -> MiniLM:
    """Return the pretrained model.

    Raises ConfigError when its files aren't here and can't be downloaded.
    """
    stored = load_file(_file("model.safetensors"))  # under BERT's own names
    places = (
        stored["embeddings.position_embeddings.weight"][:TOKENS_MAX]
        + stored["embeddings.token_type_embeddings.weight"][0]
    )
    model = MiniLM(stored["embeddings.word_embeddings.weight"], places)
    ours = {f"norm.{kind}": stored[f"embeddings.LayerNorm.{kind}"] for kind in ("weight", "bias")}
    for index in range(LAYERS):
        theirs = f"encoder.layer.{index}"
        layer = f"blocks.{index}"
        for kind in ("weight", "bias"):
            parts = [
                stored[f"{theirs}.attention.self.{part}.{kind}"]
                for part in ("query", "key", "value")
            ]
            ours[f"{layer}.self_attn.in_proj_{kind}"] = torch.cat(parts)
            for our, their in (
                ("self_attn.out_proj", "attention.output.dense"),
                ("norm1", "attention.output.LayerNorm"),
                ("linear1", "intermediate.dense"),
                ("linear2", "output.dense"),
                ("norm2", "output.LayerNorm"),
            ):
                ours[f"{layer}.{our}.{kind}"] = stored[f"{theirs}.{their}.{kind}"]
    model.load_state_dict(ours)
    return model.eval()


@cache
def _file(name: str) -> Path:
    """Return the path of a checked file of the model, from the hub's cache on this machine or
    downloaded into it.
    """
    try:
        from huggingface_hub import hf_hub_download
    except ImportError:
        raise ConfigError(_MISSING) from None
    try:
        for again in (False, True):
            path = Path(hf_hub_download(REPOSITORY, name, revision=REVISION, force_download=again))
            with path.open("rb") as file:
                if hashlib.file_digest(file, "sha256").hexdigest() == _FILES_SHA256[name]:
                    return path
    except OSError as error:  # the hub's errors are OSErrors too
        raise ConfigError(
            f"the language model {REPOSITORY} can't be downloaded ({type(error).__name__}); "
            "connect to the internet once, or copy the directory ~/.cache/huggingface from a "
            "machine that has it."
        ) from None
    raise ConfigError(
        f"{path} isn't the file we know, though it was downloaded again; update p2pnode."
    )
