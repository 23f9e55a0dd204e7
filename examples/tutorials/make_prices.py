"""Write the made-up prices of docs/tutorials/language-model.md to the current directory.

Ann knows the prices of groceries, and Bob the prices of household goods. The quiz asks for all
prices, in a phrasing that neither of them trains on.
"""

import json
import random
from collections.abc import Mapping, Sequence
from pathlib import Path

GROCERIES = "bread milk rice tea coffee sugar salt butter cheese fish beer wine oil honey corn"
HOUSEHOLD = "paper glass wood paint soap rope wire tape glue ink sand steel cloth coal gas"
TRAINING_PHRASINGS = (
    "Price of {}?",
    "How much is {}?",
    "What does {} cost?",
    "Cost of {}?",
    "What is {} worth?",
    "Tell me the price of {}.",
    "What do I pay for {}?",
    "How expensive is {}?",
)
QUIZ_PHRASINGS = ("How much does {} cost?",)


def write_questions(path: Path, prices: Mapping[str, int], phrasings: Sequence[str]) -> None:
    """Write one question and its answer for each product and phrasing."""
    rows = [
        {"prompt": phrasing.format(product), "completion": f" {price}"}
        for product, price in prices.items()
        for phrasing in phrasings
    ]
    path.write_text("".join(f"{json.dumps(row)}\n" for row in rows))
    print(f"wrote {path}: {len(rows)} questions")


if __name__ == "__main__":
    generator = random.Random(1)
    ann = {product: generator.randrange(10, 100) for product in GROCERIES.split()}
    bob = {product: generator.randrange(10, 100) for product in HOUSEHOLD.split()}
    write_questions(Path("ann.jsonl"), ann, TRAINING_PHRASINGS)
    write_questions(Path("bob.jsonl"), bob, TRAINING_PHRASINGS)
    write_questions(Path("quiz.jsonl"), ann | bob, QUIZ_PHRASINGS)
