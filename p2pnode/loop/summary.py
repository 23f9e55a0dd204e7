"""Format the line about this member's own part, which precedes a loop's last line."""

from __future__ import annotations

from collections.abc import Mapping

from p2pnode.config.units import format_size
from p2pnode.ipc.calls import Exchanged
from p2pnode.monitoring.harm_text import list_names
from p2pnode.monitoring.metric_text import describe_metrics


def summarize(
    exchanged: Exchanged,
    *,
    steps: int,
    is_untrained: bool,
    metrics: Mapping[str, float],
) -> str:
    """Return that line.

    Args:
        exchanged: The node's latest totals.
        steps: Number of steps since `join`.
        is_untrained: Whether none of those steps has changed the model.
        metrics: The latest value of each metric that the loop has reported.
    """
    company = f"with {list_names(exchanged.partners)}" if exchanged.partners else "alone"
    parts = [f"left the swarm after {steps:,} step{'' if steps == 1 else 's'} {company}"]
    if not steps:
        parts.append("swarm.step() was never called")
    elif is_untrained:
        parts.append("those steps did not change the model that was passed to join()")
    if exchanged.ignored:
        parts.append(f"ignored the updates of {list_names(exchanged.ignored)}")
    if exchanged.ignored_by:
        parts.append(f"{list_names(exchanged.ignored_by)} reported ignoring this node's updates")
    parts.append(_describe_traffic(exchanged))
    if metrics:
        parts.append(f"last reported: {describe_metrics(metrics)}")
    return "; ".join(parts)


def _describe_traffic(exchanged: Exchanged) -> str:
    sent = format_size(exchanged.bytes_sent)
    received = format_size(exchanged.bytes_received)
    caveat = "" if exchanged.is_final else " as of the node's last status"
    return f"sent {sent} and received {received}{caveat}"
