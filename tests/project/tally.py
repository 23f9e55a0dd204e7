"""Records test counts for docs/design/reliability.md, as in "0 failed of N".

Counts are appended as JSON lines to the file that `P2PNODE_TALLY` names, if it is set. A test
reports its counts before it asserts, so that failures are recorded too.
"""

from __future__ import annotations

import json
import os
from pathlib import Path
from typing import Any


def tally(key: str, failed: int, of: int, **more: Any) -> None:
    """Record that `failed` of `of` trials failed.

    `key` names the trials in `benchmarks/faults/reliability.py`. `more` holds JSON values.
    """
    assert 0 <= failed <= of, f"{failed} of {of}"
    if path := os.environ.get("P2PNODE_TALLY"):
        line = json.dumps({"key": key, "failed": failed, "of": of, **more})
        with Path(path).open("a", encoding="utf-8") as file:
            file.write(line + "\n")
