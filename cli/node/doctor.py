"""The `p2pnode doctor` command: the part of a node's status that explains its connections."""

import typer

from p2pnode.cli.node.status_view import doctor_lines
from p2pnode.cli.options import AsJson, ConfigFile, DataDir, node_directory
from p2pnode.cli.render import ExitStatus, Screen
from p2pnode.errors import NotRunning
from p2pnode.monitoring.client import fetch_status
from p2pnode.status.alerts import Severity
from p2pnode.status.node import NodeStatus
from p2pnode.status.serialization import to_json

JSON_FIELDS = ("state", "peers", "addresses", "nat", "joining", "failed_dials", "alerts")


def doctor(data_dir: DataDir = None, config: ConfigFile = None, as_json: AsJson = False) -> None:
    """Show a running node's reachability, failed dials and alerts.

    Run it while the node is trying to connect. Exits with status 1 if an alert is an error, or if
    the node has no peer and a dial has failed or was refused. Exits with status 3 without a node.
    """
    try:
        status = fetch_status(node_directory(data_dir, config))
    except NotRunning as error:
        raise NotRunning(f"`doctor` needs a running node: {error}") from None
    fields = to_json(status)
    is_ok = _is_ok(status)
    document = {"ok": is_ok} | {name: fields[name] for name in JSON_FIELDS}
    Screen(as_json).answer(document, "\n".join(doctor_lines(status)))
    if not is_ok:
        raise typer.Exit(ExitStatus.FAILED)


def _is_ok(status: NodeStatus) -> bool:
    if any(alert.severity is Severity.ERROR for alert in status.alerts):
        return False
    return status.peers > 0 or not (status.failed_dials or status.refusals)
