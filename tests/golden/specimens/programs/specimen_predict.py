"""Print as JSON what each of the three models in a directory of `p2pnode train` predicts.

The arguments are the directory and a CSV file.
"""

import json
import sys
from pathlib import Path

from p2pnode import predict_table

directory, rows = map(Path, sys.argv[1:])
results = {
    "local": predict_table(directory, rows),
    "shared": predict_table(directory, rows, shared=True),
    "alone": predict_table(directory / "alone", rows),
}
keys = ("classes", "predictions", "probabilities")
print(json.dumps({name: {k: getattr(each, k) for k in keys} for name, each in results.items()}))
