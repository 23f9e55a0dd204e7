"""Merge rules, which combine a node's model with the models that it has received.

`RULES` lists the built-in rules; examples/research/median.py shows a user's own.
This module must not import torch: the daemon only names a rule, and its training process loads it.
"""

from collections.abc import Mapping
from typing import TYPE_CHECKING

from p2pnode.protocols.registry import load

if TYPE_CHECKING:
    from p2pnode.protocols.merging.base import MergeRule

RULES: Mapping[str, str] = {
    "Adaptive": "p2pnode.protocols.merging.adaptive:Adaptive",
    "VarianceCorrected": "p2pnode.protocols.merging.variance_corrected:VarianceCorrected",
    "Mean": "p2pnode.protocols.merging.mean:Mean",
    "DecDiff": "p2pnode.protocols.merging.decdiff:DecDiff",
    "Aligned": "p2pnode.protocols.merging.aligned:Aligned",
    "NearestNeighbors": "p2pnode.protocols.merging.nearest:NearestNeighbors",
    "MultiKrum": "p2pnode.protocols.merging.nearest:MultiKrum",
    "TrimmedMean": "p2pnode.protocols.merging.trimmed_mean:TrimmedMean",
    "ClippedGossip": "p2pnode.protocols.merging.clipped_gossip:ClippedGossip",
    "FlagAggregator": "p2pnode.protocols.merging.flag_aggregator:FlagAggregator",
    "WFAgg": "p2pnode.protocols.merging.wfagg:WFAgg",
}


def rule_named(name: str) -> MergeRule:
    """Return the merge rule called `name`.

    Raises:
        ValueError: There is no such rule. The message lists the known names, closest first.
    """
    rule: MergeRule = load("merge rule", RULES, name)
    return rule
