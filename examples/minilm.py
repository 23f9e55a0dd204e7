"""MiniLM, a small pretrained BERT that embeds sentences in 384 dimensions. Used by sentiment.py.

The weights and the tokenizer come from the Hugging Face hub. Their SHA-256 is verified, because in
`scalars` mode all nodes must start from the same bits. `transformers` is not used: it also computes
the padding, which takes 1.6 times as long, and importing it takes 4 s.

Sources: MiniLM (Wang et al. 2020, arXiv 2002.10957), with the weights
sentence-transformers/all-MiniLM-L6-v2 (Apache 2.0); BERT (Devlin et al. 2018, arXiv 1810.04805).
"""

from __future__ import annotations

import hashlib
from functools import cache
from pathlib import Path

import torch
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.nn.functional import gelu, linear, scaled_dot_product_attention

from p2pnode import ConfigError, ErrorCode

WIDTH = 384
HEADS = 12
LAYERS = 6
INNER = 1536
EPSILON = 1e-12  # For LayerNorm.
# Including [CLS] and [SEP]. 4% of the review sentences are longer, and are truncated.
TOKENS_MAX = 48
PADDING = 0

REPOSITORY = "sentence-transformers/all-MiniLM-L6-v2"
REVISION = "1110a243fdf4706b3f48f1d95db1a4f5529b4d41"
_FILES_SHA256 = {
    "model.safetensors": "53aa51172d142c89d9012cce15ae4d6cc0ca6895895114379cacb4fab128d9db",
    "tokenizer.json": "be50c3628f2bf5bb5e3a7f17b1f74611b2561a3a27eeab05e5aa30f411572037",
}
_MISSING = "this task needs a language model; run: pip install huggingface_hub 'tokenizers<1'"


class MiniLM(nn.Module):
    """Maps padded tokens (n, length) to the output of the first `count` blocks (n, longest, 384).

    In the output, exactly the padding positions are all zeros.
    """

    words: Tensor
    positions: Tensor

    def __init__(self, words: Tensor, positions: Tensor) -> None:
        super().__init__()
        self.register_buffer("words", words, persistent=False)
        self.register_buffer("positions", positions, persistent=False)
        self.norm = nn.LayerNorm(WIDTH, eps=EPSILON)
        self.blocks = nn.ModuleList(
            nn.TransformerEncoderLayer(
                WIDTH, HEADS, INNER, 0.0, "gelu", layer_norm_eps=EPSILON, batch_first=True
            )
            for _ in range(LAYERS)
        )

    def forward(self, tokens: Tensor, count: int = LAYERS) -> Tensor:
        mask = tokens != PADDING
        longest = int(mask.sum(1).max())
        tokens = tokens[:, :longest]
        mask = mask[:, :longest]
        hidden: Tensor = self.norm(self.words[tokens] + self.positions[:longest]) * mask.unsqueeze(
            2
        )
        for block in self.blocks[:count]:
            hidden = run_block(block, hidden, mask)
        return hidden


def run_block(block: nn.Module, hidden: Tensor, mask: Tensor) -> Tensor:
    """Run an encoder block on `hidden` (n, length, 384), where `mask` (n, length) marks the tokens.

    Only attention is computed for the padding, which halves the time of the block's own forward
    pass.
    """
    assert isinstance(block, nn.TransformerEncoderLayer)
    attention = block.self_attn
    tokens = hidden[mask]
    parts = hidden.new_zeros(*mask.shape, 3 * WIDTH)
    parts[mask] = linear(tokens, attention.in_proj_weight, attention.in_proj_bias)
    query, key, value = parts.view(*mask.shape, 3, HEADS, WIDTH // HEADS).permute(2, 0, 3, 1, 4)
    attended = scaled_dot_product_attention(query, key, value, attn_mask=mask[:, None, None, :])
    tokens = block.norm1(tokens + attention.out_proj(attended.transpose(1, 2).flatten(2)[mask]))
    output = torch.zeros_like(hidden)
    output[mask] = block.norm2(tokens + block.linear2(gelu(block.linear1(tokens))))
    return output


def mean_pool(hidden: Tensor) -> Tensor:
    """Average (n, length, 384) over the tokens that are not padding, to get (n, 384)."""
    return hidden.sum(1) / hidden.any(2).sum(1, keepdim=True)


def tokenize(sentences: list[str]) -> Tensor:
    """Return the sentences as int64 tokens of shape (n, TOKENS_MAX)."""
    try:
        from tokenizers import Tokenizer
    except ImportError:
        raise ConfigError(_MISSING, code=ErrorCode.MISSING_PACKAGE, subject="tokenizers") from None
    if not hasattr(Tokenizer, "enable_truncation"):  # tokenizers 1.0 has a different API.
        raise ConfigError(_MISSING, code=ErrorCode.MISSING_PACKAGE, subject="tokenizers")
    tokenizer = Tokenizer.from_file(str(_file("tokenizer.json")))
    tokenizer.enable_truncation(TOKENS_MAX)
    tokenizer.enable_padding(length=TOKENS_MAX, pad_id=PADDING)
    return torch.tensor([encoded.ids for encoded in tokenizer.encode_batch(sentences)])


def pretrained() -> MiniLM:
    """Return the pretrained model.

    Raises:
        ConfigError: Its files are not cached and cannot be downloaded.
    """
    stored = load_file(_file("model.safetensors"))  # Under BERT's names.
    positions = (
        stored["embeddings.position_embeddings.weight"][:TOKENS_MAX]
        + stored["embeddings.token_type_embeddings.weight"][0]
    )
    model = MiniLM(stored["embeddings.word_embeddings.weight"], positions)
    state = {f"norm.{kind}": stored[f"embeddings.LayerNorm.{kind}"] for kind in ("weight", "bias")}
    for index in range(LAYERS):
        bert_layer = f"encoder.layer.{index}"
        layer = f"blocks.{index}"
        for kind in ("weight", "bias"):
            parts = [
                stored[f"{bert_layer}.attention.self.{part}.{kind}"]
                for part in ("query", "key", "value")
            ]
            state[f"{layer}.self_attn.in_proj_{kind}"] = torch.cat(parts)
            for name, bert_name in (
                ("self_attn.out_proj", "attention.output.dense"),
                ("norm1", "attention.output.LayerNorm"),
                ("linear1", "intermediate.dense"),
                ("linear2", "output.dense"),
                ("norm2", "output.LayerNorm"),
            ):
                state[f"{layer}.{name}.{kind}"] = stored[f"{bert_layer}.{bert_name}.{kind}"]
    model.load_state_dict(state)
    return model.eval()


@cache
def _file(name: str) -> Path:
    """Return the path of a verified file of the model, and download it if necessary."""
    try:
        from huggingface_hub import hf_hub_download
    except ImportError:
        raise ConfigError(
            _MISSING, code=ErrorCode.MISSING_PACKAGE, subject="huggingface_hub"
        ) from None
    try:
        for force in (False, True):
            path = Path(hf_hub_download(REPOSITORY, name, revision=REVISION, force_download=force))
            with path.open("rb") as file:
                if hashlib.file_digest(file, "sha256").hexdigest() == _FILES_SHA256[name]:
                    return path
    except OSError as error:  # The Hub's errors are subclasses of OSError.
        raise ConfigError(
            f"the language model {REPOSITORY} can't be downloaded ({type(error).__name__}); "
            "connect to the internet once, or copy the directory ~/.cache/huggingface from a "
            "machine that has it",
            code=ErrorCode.DOWNLOAD_FAILED,
            subject=name,
        ) from None
    raise ConfigError(
        f"{path} has a wrong checksum, even after a second download",
        code=ErrorCode.DAMAGED_DOWNLOAD,
        subject=name,
    )
