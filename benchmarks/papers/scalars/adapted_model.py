"""The prompt of examples/reviews.py, with a LoRA adapter in every layer of a bfloat16 model.

As a program, this runs one batch without a node, and prints its peak memory.
"""

from __future__ import annotations

import resource
import runpy
import sys
from pathlib import Path

import torch
from peft import LoraConfig, get_peft_model
from torch import Tensor, nn
from transformers import AutoModelForMaskedLM, AutoTokenizer

from p2pnode import ScalarsConfig, Shard, Task

REVIEWS = runpy.run_path(str(Path(__file__).parents[3] / "examples" / "reviews.py"))
BATCH_SIZE = 16  # As in MeZO.


class Prompted(nn.Module):
    """Maps token ids (n, tokens) to the answers' logits at the mask (n, 2)."""

    def __init__(self, directory: str) -> None:
        super().__init__()
        self.tokenizer = AutoTokenizer.from_pretrained(REVIEWS["BASE"])
        self.answers = self.tokenizer.encode("".join(REVIEWS["ANSWERS"]), add_special_tokens=False)
        base = AutoModelForMaskedLM.from_pretrained(directory, dtype=torch.bfloat16)
        self.model = get_peft_model(base, LoraConfig(r=8, target_modules=["query", "value"]))

    def forward(self, tokens: Tensor) -> Tensor:
        hidden = self.model.roberta(tokens, tokens != self.tokenizer.pad_token_id)[0]
        logits: Tensor = self.model.lm_head(hidden[tokens == self.tokenizer.mask_token_id])
        return logits[:, self.answers].float()


def make_task(shard: Shard, directory: str) -> Task:
    model = Prompted(directory)
    texts, labels = REVIEWS["read_reviews"]()
    prompts = [REVIEWS["PROMPT"].format(text) for text in texts[:BATCH_SIZE]]
    tokens = model.tokenizer(prompts, padding=True, return_tensors="pt").input_ids
    batch = tokens, labels[:BATCH_SIZE]
    scalars = ScalarsConfig(lr=1e-4, epsilon=1e-2, scale=1.0)
    loss = nn.CrossEntropyLoss()
    return Task(model, batch, batch, loss, torch.optim.AdamW, BATCH_SIZE, scalars=scalars)


def main(action: str, directory: str) -> None:
    if action == "convert":  # In its own process, or the float32 weights would be every peak.
        base = AutoModelForMaskedLM.from_pretrained(REVIEWS["BASE"], dtype=torch.bfloat16)
        base.save_pretrained(directory)
        return
    task = make_task(Shard(), directory)
    # A program that runs for long reads the whole embedding table, which is mapped from its file.
    for parameter in task.model.parameters():
        parameter.detach().max()
    with torch.set_grad_enabled(action == "backpropagation"):
        loss = task.loss(task.model.eval()(task.train_data[0]), task.train_data[1])
    if loss.requires_grad:
        torch.autograd.backward(loss)
        task.optimizer(task.model.parameters()).step()
    print(resource.getrusage(resource.RUSAGE_SELF).ru_maxrss)


if __name__ == "__main__":
    main(*sys.argv[1:])
