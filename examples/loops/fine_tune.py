"""Fine-tune one LoRA adapter of a language model together, with TRL and PEFT.

    pip install 'p2pnode[transformers]' trl peft
    python examples/loops/fine_tune.py MODEL ann.jsonl                    # prints an invitation
    python examples/loops/fine_tune.py MODEL bob.jsonl --join INVITATION  # on a second machine

Each line of a file is an example in one of TRL's formats: {"text": ...}, {"messages": [...]} or
{"prompt": ..., "completion": ...}. Only the adapter's updates are exchanged, and a member with
another base model is refused. `PeftModel.from_pretrained` loads the result.
"""

import argparse
from pathlib import Path

import torch
from datasets import load_dataset
from peft import LoraConfig
from trl import SFTConfig, SFTTrainer

from p2pnode.integrations.transformers import SwarmCallback

parser = argparse.ArgumentParser()
parser.add_argument("model", help="a name on the Hugging Face Hub, or a directory")
parser.add_argument("data", type=Path, help="a JSON Lines file")
parser.add_argument("--join", metavar="INVITATION")
parser.add_argument("--members", type=int, default=2, help="the number of sites")
parser.add_argument("--steps", type=int, default=500)
parser.add_argument("--learning-rate", type=float, default=2e-3, help="lower it for large models")
parser.add_argument("--out", type=Path, help="default: the file's name without its suffix")
args = parser.parse_args()
out = args.out or Path(args.data.stem)

callback = SwarmCallback(
    "fine-tune",
    invitation=args.join,
    min_members=args.members,
    data_dir=out / "node",
)
trainer = SFTTrainer(
    args.model,
    SFTConfig(
        str(out),
        max_steps=args.steps,
        learning_rate=args.learning_rate,
        per_device_train_batch_size=8,
        use_cpu=not torch.accelerator.is_available(),
        bf16=torch.cuda.is_available() and torch.cuda.is_bf16_supported(),
        save_strategy="no",
        logging_steps=0.1,
        report_to=[],
    ),
    train_dataset=load_dataset("json", data_files=str(args.data), split="train"),
    peft_config=LoraConfig(r=8, lora_alpha=16, target_modules="all-linear", task_type="CAUSAL_LM"),
    callbacks=[callback],
)
trainer.train()
trainer.save_model(str(out / "adapter"))
print(f"wrote {out / 'adapter'}")
