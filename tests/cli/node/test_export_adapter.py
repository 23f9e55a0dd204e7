"""`p2pnode export` writes the adapter of a PEFT model in PEFT's own format."""

import copy
from pathlib import Path

import pytest
import torch

import p2pnode
from tests.support.commands import command

pytestmark = pytest.mark.third_party


def test_peft_reads_an_export_with_whole_layers_and_embeddings(tmp_path: Path) -> None:
    peft = pytest.importorskip("peft")
    from transformers import LlamaConfig, LlamaForCausalLM

    config = LlamaConfig(
        vocab_size=8,
        hidden_size=16,
        intermediate_size=16,
        num_hidden_layers=1,
        num_attention_heads=2,
    )
    base = LlamaForCausalLM(config)
    lora = peft.LoraConfig(
        target_modules=["q_proj", "embed_tokens"],
        modules_to_save=["lm_head"],
        init_lora_weights=False,
    )
    model = peft.get_peft_model(copy.deepcopy(base), lora)
    words = torch.tensor([[1, 2, 3]])
    model.lm_head.weight.data.mul_(2)
    p2pnode.join(
        model, steps=1, data_dir=tmp_path / "node", config={"listen": ["/ip4/127.0.0.1/tcp/0"]}
    ).close()
    assert command("export", tmp_path / "out", "--data-dir", tmp_path / "node").returncode == 0
    read = peft.PeftModel.from_pretrained(base, tmp_path / "out")
    assert torch.equal(read(words).logits, model(words).logits)
