"""Generate a model's answer to an example, and compare it with the expected answer.

`p2pnode tune` and `p2pnode predict` both use this module, so they prompt the model as training
does and count correct answers alike. It imports no heavy library.
"""

from __future__ import annotations

import re
import unicodedata
from typing import Any

from p2pnode.errors import ConfigError, ErrorCode, first_line
from p2pnode.notices import printable
from p2pnode.recipes.tuning.examples import Example

MAX_ANSWER_TOKENS = 40
PROMPT_WORDS = 8  # A plain text is prompted with this many of its first words.
MAX_SHORT_ANSWER_WORDS = 8  # A longer answer can be correct in too many wordings to compare.
# A number with its sign and separators, a word, or a symbol that is no sentence punctuation.
TERM = re.compile(r"""(?<!\w)-?\d+(?:[.,:]\d+)*(?!\w)|\w+|[^\w\s.,;:!?'"`*()。、“”‘’-]""")


def question_of(example: Example) -> str:
    """Return the last message of a chat's prompt, or the first words of a plain text."""
    if "text" in example:
        return " ".join(example["text"].split()[:PROMPT_WORDS])
    return str(example["prompt"][-1]["content"])


def prompt_of(example: Example) -> str | list[dict[str, str]]:
    """Return the example's prompt in the form that `generate_answer` takes."""
    return example.get("prompt") or question_of(example)


def expected_answer(example: Example) -> str | None:
    """Return a chat's answer, or None for a plain text or a prompt without an answer."""
    completion = example.get("completion")
    return str(completion[0]["content"]) if completion else None


def is_short(expected: str) -> bool:
    """Return whether an expected answer is short enough for `is_correct` to be meaningful."""
    return len(expected.split()) <= MAX_SHORT_ANSWER_WORDS


def is_correct(answer: str, expected: str) -> bool:
    """Return whether two answers are equal, apart from case, spacing and punctuation."""
    expected_terms = _terms(expected)
    if not expected_terms:
        return answer.strip() == expected.strip()
    return _terms(answer) == expected_terms


def format_chat(tokenizer: Any, chat: list[dict[str, str]], *, is_prompt: bool) -> str:
    """Return a chat as the model's template lays it out. A prompt ends where the answer begins.

    Raises:
        ConfigError: The template fails, or rejects the chat.
    """
    try:
        text = tokenizer.apply_chat_template(chat, add_generation_prompt=is_prompt, tokenize=False)
    except Exception as error:  # A template is a program, which can raise errors of any type.
        raise ConfigError(
            f"the model's chat template rejects the chat that ends with "
            f"{chat[-1]['content'][:60]!r} ({printable(first_line(error))}); change that chat, or "
            "use another model",
            code=ErrorCode.INVALID_EXAMPLES,
        ) from None
    return str(text)


def check_chats(tokenizer: Any, examples: list[Example]) -> None:
    """Raise `ConfigError` unless the model's template accepts all chats among the examples."""
    for example in examples:
        if "prompt" in example:
            format_chat(tokenizer, example["prompt"], is_prompt=True)
            format_chat(tokenizer, example["prompt"] + example["completion"], is_prompt=False)


def generate_answer(
    model: Any,
    tokenizer: Any,
    prompt: str | list[dict[str, str]],
    *,
    max_tokens: int = MAX_ANSWER_TOKENS,
) -> str:
    """Return the model's most likely continuation, decoded greedily.

    Args:
        model: A causal language model in evaluation mode.
        tokenizer: The model's tokenizer.
        prompt: A chat, which is laid out by the chat template, or a text to continue.
        max_tokens: The maximum length of the answer.

    Raises:
        ConfigError: The chat template rejects the prompt.
    """
    is_chat = not isinstance(prompt, str)
    if not isinstance(prompt, str):
        prompt = format_chat(tokenizer, prompt, is_prompt=True)
    inputs = tokenizer(prompt, add_special_tokens=not is_chat, return_tensors="pt").to(model.device)
    tokens = model.generate(
        input_ids=inputs["input_ids"],
        attention_mask=inputs["attention_mask"],
        max_new_tokens=max_tokens,
        do_sample=False,
        use_cache=True,
        pad_token_id=tokenizer.eos_token_id,
    )
    prompt_length = inputs["input_ids"].shape[1]
    return str(tokenizer.decode(tokens[0, prompt_length:], skip_special_tokens=True)).strip()


def _terms(text: str) -> list[str]:
    return TERM.findall(unicodedata.normalize("NFKC", text).casefold())
