"""Import the sentiment example, whose files import each other as top-level modules."""

import importlib
import sys
from pathlib import Path

EXAMPLES = Path(__file__).parents[2] / "examples"
SENTIMENT_TASK = f"{EXAMPLES}/sentiment.py:make_task"

sys.path.append(str(EXAMPLES))
minilm = importlib.import_module("minilm")
sentiment = importlib.import_module("sentiment")
