"""The program of one script. `launcher.py` starts it with a case, an index and a directory."""

import json
import sys
from pathlib import Path

import torch

from benchmarks.gpu import cost, quality
from benchmarks.gpu.rows import ROWS, Case, CostRow, QualityRow
from benchmarks.gpu.sites import Site


def main() -> None:
    case, index, directory = sys.argv[1:]
    site = Site(Case(**json.loads(case)), int(index), Path(directory))
    torch.backends.cudnn.benchmark = True
    row = ROWS[site.case.row]
    if isinstance(row, CostRow):
        figures = cost.measure(site, row)
    else:
        assert isinstance(row, QualityRow)
        figures = quality.measure(site, row)
    site.figures_file.write_text(json.dumps(figures), "utf-8")


if __name__ == "__main__":
    main()
