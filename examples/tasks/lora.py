"""Fine-tune a pretrained language model with LoRA to classify film reviews.

    pip install peft transformers
    p2pnode run --task examples/tasks/lora.py:make_task

Only the adapter weights are exchanged. The frozen base model comes from the Hugging Face Hub, and
nodes with a different base model are refused. To use another model, change `BASE` and
`target_modules`.
"""

import torch
from peft import LoraConfig, get_peft_model
from reviews import read_reviews
from transformers import AutoModelForSequenceClassification, AutoTokenizer

from p2pnode import Shard, Task

BASE = "sentence-transformers/all-MiniLM-L6-v2"
TESTS = 500


def loss(outputs, labels):
    return torch.nn.functional.cross_entropy(outputs.logits, labels)


def make_task(shard: Shard) -> Task:
    model = AutoModelForSequenceClassification.from_pretrained(BASE, num_labels=2)
    model = get_peft_model(
        model, LoraConfig(task_type="SEQ_CLS", r=4, target_modules=["query", "value"])
    )
    sentences, labels = read_reviews()
    tokens = AutoTokenizer.from_pretrained(BASE)(
        sentences, padding=True, truncation=True, max_length=48, return_tensors="pt"
    )
    mine = TESTS + torch.from_numpy(shard.split(labels[TESTS:].numpy()))
    return Task(
        model,
        train_data=({name: value[mine] for name, value in tokens.items()}, labels[mine]),
        test_data=({name: value[:TESTS] for name, value in tokens.items()}, labels[:TESTS]),
        loss=loss,
        optimizer=lambda parameters: torch.optim.AdamW(parameters, 0.001),
        batch_size=16,
        eval_batch_size=100,
    )
