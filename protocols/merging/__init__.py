"""Merge rules: how a node's model and those it received become one. Pure tensor functions.

Owns the list of rules by name. A new rule is a class with the members of `base.MergeRule`, and a
line in `RULES`, as in examples/extensions/median.py. Must never load torch here: the daemon names a
rule, and only its training process uses it.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from p2pnode.protocols.registry import load

if TYPE_CHECKING:
    from p2pnode.protocols.merging.base import MergeRule

RULES: Mapping[str, str] = {
    "Adaptive": "p2pnode.protocols.merging.adaptive:Adaptive",
    "VarianceCorrected": "p2pnode.protocols.merging.variance_corrected:VarianceCorrected",
    "FedAvg": "p2pnode.protocols.merging.mean:FedAvg",
    "DecDiff": "p2pnode.protocols.merging.decdiff:DecDiff",
    "Aligned": "p2pnode.protocols.merging.aligned:Aligned",
    "WithoutFarthest": "p2pnode.protocols.merging.nearest:WithoutFarthest",
    "NearestNeighbors": "p2pnode.protocols.merging.nearest:NearestNeighbors",
    "MultiKrum": "p2pnode.protocols.merging.nearest:MultiKrum",
    "TrimmedMean": "p2pnode.protocols.merging.trimmed_mean:TrimmedMean",
    "ClippedGossip": "p2pnode.protocols.merging.clipped_gossip:ClippedGossip",
    "FlagAggregator": "p2pnode.protocols.merging.flag_aggregator:FlagAggregator",
    "WFAgg": "p2pnode.protocols.merging.wfagg:WFAgg",
    "AlignedDecDiff": "p2pnode.protocols.merging.aligned:aligned_decdiff",
}


def rule_named(name: str) -> MergeRule:
    """Return the merge rule called `name`.

    Raise ValueError that lists the known names, the nearest first.
    """
    found: MergeRule = load("merge rule", RULES, name)
    return found
