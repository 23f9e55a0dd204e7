"""A merge rule of your own. Running this file compares it with the default rule, on a star.

Daemons take the same file: `p2pnode run --merge examples/research/median.py:Median`.
"""

import networkx
import torch

import p2pnode


class Median:
    """The coordinate-wise median (Yin et al. 2018, arXiv 1803.01498)."""

    def merge(self, schema, local, local_weight, received):
        """`local` is a dict of tensors, and `received` a list of (averaging weight, dict)."""
        models = [local, *(model for _, model in received)]
        return {
            name: torch.stack([each[name] for each in models]).quantile(0.5, 0) for name in local
        }


if __name__ == "__main__":
    result = p2pnode.simulate(
        "digits",
        mode="models",
        topology=networkx.star_graph(7),
        alpha=0.5,
        seconds=8,
        compare={"merge": [Median(), "Adaptive"]},
        seeds=3,
    )
    print(result)
