"""Ask a model some held-out questions: one to show its answer, and several to count them.

Generating is much slower than computing a loss, so only a few short answers are counted, and each
is cut off soon after the length of the expected answer.
"""

from __future__ import annotations

from typing import Any

from p2pnode.recipes.tuning.answers import (
    expected_answer,
    generate_answer,
    is_correct,
    is_short,
    prompt_of,
    question_of,
)
from p2pnode.recipes.tuning.examples import Example

MAX_COUNTED = 20
SPARE_TOKENS = 4  # For punctuation or another spelling, and to notice an answer that runs on.
MAX_EXPECTED_WORDS = 30  # Limits a plain text's continuation to about the length of an answer.


class Quiz:
    """The held-out questions that are put to each variant of the model.

    Args:
        validation: The held-out examples. There must be at least one.
        tokenizer: The model's tokenizer.
    """

    def __init__(self, validation: list[Example], tokenizer: Any) -> None:
        self._tokenizer = tokenizer
        short = [
            (example, expected)
            for example in validation
            if (expected := expected_answer(example)) and is_short(expected)
        ]
        self._counted = short[:MAX_COUNTED]
        self._sample = validation[0]

    def describe(self) -> dict[str, Any]:
        """Return the sample `question`, its `expected` answer, and how many are `counted`."""
        question = question_of(self._sample)
        expected = expected_answer(self._sample)
        if expected is None:
            continuation = self._sample["text"].split()[len(question.split()) :]
            expected = " ".join(continuation[:MAX_EXPECTED_WORDS])
        return {"question": question, "expected": expected, "counted": len(self._counted)}

    def ask(self, model: Any) -> dict[str, Any]:
        """Return the model's `answer` to the sample question, and the number that are `correct`.

        That number is None if no expected answer is short.

        Args:
            model: A causal language model in evaluation mode.
        """
        answer = generate_answer(model, self._tokenizer, prompt_of(self._sample))
        correct = 0
        for example, expected in self._counted:
            given = answer if example is self._sample else self._answer(model, example, expected)
            correct += is_correct(given, expected)
        return {"answer": " ".join(answer.split()), "correct": correct if self._counted else None}

    def _answer(self, model: Any, example: Example, expected: str) -> str:
        length = len(self._tokenizer(expected, add_special_tokens=False)["input_ids"])
        return generate_answer(
            model, self._tokenizer, prompt_of(example), max_tokens=length + SPARE_TOKENS
        )
