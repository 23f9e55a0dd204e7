"""Load a base model with a new LoRA adapter.

A peer may have named the model, so its code is never run and its pickles are never read. No
kernels are downloaded either, since they are code too.
"""

from __future__ import annotations

import os
import re
import warnings
from contextlib import suppress
from logging import LogRecord
from typing import Any

import torch
from peft import LoraConfig, get_peft_model
from transformers import (
    AutoModelForCausalLM,
    AutoTokenizer,
    GenerationConfig,
    set_seed,
)
from transformers.utils import logging

from p2pnode.errors import ConfigError, first_line
from p2pnode.notices import notify, printable
from p2pnode.recipes.model_files import (
    ModelSource,
    checked_directory,
    locate_model,
    unusable_model,
)
from p2pnode.recipes.tuning.adapter_spec import AdapterSpec

# For models that have no chat template.
PLAIN_CHAT_TEMPLATE = (
    "{% for m in messages %}{{ m.content }}"
    "{{ eos_token if m.role == 'assistant' else '\n' }}{% endfor %}"
)
TEXT_STYLE = re.compile(r"\x1b\[[\d;]*m")


def load_model(
    spec: AdapterSpec, *, seed: int, source: ModelSource | None = None
) -> tuple[Any, Any]:
    """Return the PEFT model, in the best precision for this machine, and its tokenizer.

    Args:
        spec: The base model and the adapter.
        seed: The seed of the adapter's initial weights.
        source: The model's files, if the caller has already located them.

    Raises:
        ConfigError: The model is unavailable or unsafe, or is not a language model.
    """
    warnings.filterwarnings("ignore", "fan_in_fan_out")  # PEFT corrects this setting itself.
    logging.disable_progress_bar()
    for handler in logging.get_logger().handlers:
        handler.addFilter(_remove_control_characters)
    os.environ["USE_HUB_KERNELS"] = "NO"  # Unlike `use_kernels`, this covers all layers.
    source = source or locate_model(spec.model, spec.revision)
    notify(f"loading {spec.model}")
    try:
        with checked_directory(source) as directory:
            base, report = AutoModelForCausalLM.from_pretrained(
                directory,
                dtype=_best_dtype(),
                use_safetensors=True,
                trust_remote_code=False,
                output_loading_info=True,
            )
            tokenizer = AutoTokenizer.from_pretrained(directory, trust_remote_code=False)
        if missing := report["missing_keys"]:  # Each member would initialize them differently.
            raise unusable_model(spec.model, f"its weights lack {min(missing)}")
        # The other settings could replace greedy decoding, or make it fail.
        base.generation_config = GenerationConfig(eos_token_id=base.generation_config.eos_token_id)
        base.name_or_path = spec.model  # PEFT records it, and other members load it.
        base.config.name_or_path = spec.model
        set_seed(seed)
        lora = LoraConfig(
            task_type="CAUSAL_LM",
            r=spec.rank,
            lora_alpha=2 * spec.rank,
            target_modules=spec.layers or "all-linear",
        )
        model = get_peft_model(base, lora, revision=spec.revision or source.commit)
    except ConfigError:
        raise
    except Exception as error:  # Malformed files make the libraries raise errors of any type.
        raise unusable_model(spec.model, first_line(error)) from None
    tokenizer.chat_template = tokenizer.chat_template or PLAIN_CHAT_TEMPLATE
    return model, tokenizer


def system_prompt(tokenizer: Any) -> str:
    """Return the system prompt that the chat template adds by default. Ollama needs it stated."""
    question = {"role": "user", "content": "?"}
    marker = {"role": "system", "content": "\0"}
    with suppress(Exception):  # Some templates accept no system prompt.
        default = tokenizer.apply_chat_template([question], tokenize=False)
        marked = tokenizer.apply_chat_template([marker, question], tokenize=False)
        prefix, suffix = marked.split("\0")
        if default.startswith(prefix) and default.endswith(suffix):
            return printable(default[len(prefix) : -len(suffix)])
    return ""


def _remove_control_characters(record: LogRecord) -> bool:
    """transformers quotes the model's files in its warnings, such as the names of tensors."""
    lines = TEXT_STYLE.sub("", record.getMessage()).split("\n")
    record.msg = "\n".join(map(printable, lines))
    record.args = ()
    return True


def _best_dtype() -> torch.dtype:
    if not torch.cuda.is_available():
        return torch.float32
    has_bfloat16 = torch.cuda.is_bf16_supported(including_emulation=False)
    return torch.bfloat16 if has_bfloat16 else torch.float16
