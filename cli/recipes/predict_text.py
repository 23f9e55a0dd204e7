"""`p2pnode predict` for a language model's adapter."""

from __future__ import annotations

import os
import re
import sys
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from p2pnode.cli.recipes.tune import check_packages
from p2pnode.cli.render import Screen
from p2pnode.errors import ConfigError, ErrorCode
from p2pnode.recipes.tuning.answers import expected_answer, generate_answer, is_correct, is_short
from p2pnode.recipes.tuning.examples import SUFFIXES, Example, parse_prompts, read_prompts

CONTROL_CHARACTER = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f]")


def answer_prompts(
    adapter: Path, details: dict[str, Any], inputs: list[str], screen: Screen, *, max_tokens: int
) -> None:
    """Print the adapter's answers, and how many of the short expected answers it gave.

    Args:
        adapter: The adapter's directory.
        details: The base model, LoRA settings and `chat` flag that were saved with the adapter.
        inputs: Prompts, paths, or `-` for stdin. If there are none, the terminal or stdin is read.
        screen: Where to print.
        max_tokens: The maximum length of an answer.

    Raises:
        ConfigError: An input is malformed, or the model can't be loaded.
    """
    check_packages()
    is_interactive = not inputs and sys.stdin.isatty()
    prompts: Iterable[Example | str] = _ask(screen) if is_interactive else _read(inputs or ["-"])

    # These imports take seconds, so they follow the quick checks.
    import torch

    from p2pnode.recipes.tuning.saved_adapter import load_adapter

    model, tokenizer = load_adapter(adapter, details)
    if torch.cuda.is_available():
        model.to("cuda")
    results = []
    for prompt in prompts:
        example = _to_example(prompt, is_chat=bool(details.get("chat")))
        model_input = example.get("prompt") or example["text"]
        answer = generate_answer(model, tokenizer, model_input, max_tokens=max_tokens)
        results.append(_result(example, answer))
        if not screen.as_json:
            screen.text(
                _format(results[-1], shows_prompt=not is_interactive and prompt not in inputs)
            )
    verdicts = [result["correct"] for result in results if result["correct"] is not None]
    screen.answer(
        {
            "adapter": str(adapter),
            "answers": results,
            "correct": sum(verdicts),
            "compared": len(verdicts),
        },
        text=f"correct: {sum(verdicts)} of {len(verdicts)} short answers" if verdicts else "",
    )


def _ask(screen: Screen) -> Iterator[str]:
    screen.message("type a prompt and press Enter; press Ctrl-D to stop")
    with suppress(KeyboardInterrupt):
        while True:
            print("> ", end="", file=screen.stderr, flush=True)
            line = sys.stdin.readline()
            if not line:
                break
            if line.strip():
                yield line.strip()
    screen.message("")


def _read(inputs: list[str]) -> list[Example | str]:
    prompts: list[Example | str] = []
    for text in inputs:
        # A mistyped file name is an error, not a prompt.
        is_file_name = text.lower().endswith(SUFFIXES) and len(text.split()) == 1
        if text == "-":
            prompts += parse_prompts(sys.stdin.buffer.read(), "stdin")
        elif is_file_name or os.path.exists(text):
            prompts += read_prompts(Path(text))
        elif text.strip():
            prompts.append(text)
    if not prompts:
        raise ConfigError(
            "found no prompts; pass them as arguments, in a file or on stdin",
            code=ErrorCode.INVALID_EXAMPLES,
        )
    return prompts


def _to_example(prompt: Example | str, *, is_chat: bool) -> Example:
    if not isinstance(prompt, str):
        return prompt
    return {"prompt": [{"role": "user", "content": prompt}]} if is_chat else {"text": prompt}


def _result(example: Example, answer: str) -> dict[str, Any]:
    expected = expected_answer(example)
    return {
        "prompt": example.get("text") or example["prompt"][-1]["content"],
        "answer": answer,
        "expected": expected,
        "correct": is_correct(answer, expected) if expected and is_short(expected) else None,
    }


def _format(result: dict[str, Any], *, shows_prompt: bool) -> str:
    lines = [f"> {result['prompt']}"] if shows_prompt else []
    lines.append(result["answer"] or "(no answer)")
    if result["expected"] and not result["correct"]:
        lines.append(f"  expected: {result['expected']}")
    # Peers have trained the model, so its answer could contain a terminal's escape sequences.
    return CONTROL_CHARACTER.sub("?", "\n".join(lines))
