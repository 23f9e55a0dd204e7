"""Answer the requests of the control API, for daemons and embedded nodes alike."""

import os
from collections.abc import Callable
from pathlib import Path
from typing import Any, Protocol

from p2pnode.config.config import Config
from p2pnode.config.invitation import find_invitations
from p2pnode.errors import ConfigError, ControlError, ErrorCode, redact, with_hints
from p2pnode.ipc.errors import TrainerError, last_line
from p2pnode.network.access.admin import AccessAdmin
from p2pnode.protocols.gossip.mode import GossipStatus
from p2pnode.status.alerts import AlertCode
from p2pnode.status.node import NodeState, NodeStatus
from p2pnode.status.progress import describe_distance
from p2pnode.status.serialization import to_json

_REQUIRED_FIELDS = {"export": "path", "join": "address"}
START_S_MAX = 8.0  # How long a request waits for startup. Clients time out after 10 s.


class ControlledNode(Protocol):
    """The part of `Node` that requests use."""

    config: Config
    state: NodeState

    @property
    def admission(self) -> AccessAdmin: ...
    @property
    def roster(self) -> list[dict[str, Any]]: ...
    @property
    def saves_at_end(self) -> bool: ...
    @property
    def stop_s_max(self) -> float: ...
    @property
    def gossip(self) -> GossipStatus: ...
    def status(self) -> NodeStatus: ...
    def pause(self, paused: bool) -> bool: ...
    def proceed(self) -> list[str]: ...
    def accept_change(self) -> bool: ...
    def finish(self, *, force: bool = False) -> bool: ...
    async def until_started(self, seconds: float) -> None: ...
    async def checkpoint(self) -> object: ...
    async def export(self, path: Path) -> object: ...
    async def join(self, address: str) -> None: ...


async def handle_request(
    node: ControlledNode, stop: Callable[[], None] | None, request: dict[str, Any]
) -> dict[str, Any]:
    """Handle one request. Without `stop`, a request to stop is refused."""
    # A script may send a request as soon as it has started the daemon.
    if request["do"] not in ("status", "peers", "stop") and not _is_choosing_run(node):
        await node.until_started(START_S_MAX)
    match request:
        case {"do": "status"}:
            return dict(to_json(node.status()))
        case {"do": "peers"}:
            status = node.status()
            return {
                "peers": to_json(status.peer_list),
                "roster": node.roster,
                "banned": to_json(status.banned),
            }
        case {"do": "stop"}:
            if stop is None:
                raise ControlError(
                    f"this node runs inside a program, process {os.getpid()}",
                    "stop that program",
                    code=ErrorCode.INVALID_REQUEST,
                )
            stop()
            return {
                "stopping": True,
                "pid": os.getpid(),
                "saves": node.saves_at_end,
                "within_s": node.stop_s_max,
            }
        case {"do": "invite" | "ban"} if _is_choosing_run(node):
            return node.admission.do(request)
        case {"do": "proceed"} if _is_choosing_run(node):
            return {"without": node.proceed(), "resumes": True}
        case _ if node.state is not NodeState.RUNNING:
            message = with_hints(f"the node is {node.state}", "try again in a moment")
            raise ControlError(message, code=ErrorCode.NODE_NOT_READY)
        case {"do": "export", "path": str(path)}:
            return await _export(node, Path(path))
        case {"do": "checkpoint"}:
            await node.checkpoint()
            return {"steps": node.status().steps}
        case {"do": "join", "address": str(address)}:
            await node.join(address)
            return {"joining": redact("".join(find_invitations(address)) or address)}
        case {"do": "pause" | "resume" as action}:
            return {"paused": node.pause(action == "pause")}
        case {"do": "proceed"}:
            return {"without": node.proceed()}
        case {"do": "accept"}:
            return {"was_needed": node.accept_change()}
        case {"do": "finish"}:
            is_finished = node.finish(force=request.get("force") is True)
            status = node.status()
            absent = [each.name for each in status.members if each.is_absent or each.has_left]
            answer: dict[str, Any] = {"finished": is_finished, "absent": absent}
            if status.holdup is not None and not is_finished:
                answer["holdup"] = to_json(status.holdup)
            for alert in status.alerts:
                if alert.code is AlertCode.STORAGE_FAILING and not is_finished:
                    answer["storage_failure"] = alert.message
            if node.config.mode_spec.exchanges_models:
                gossip = node.gossip
                answer["merges_left"] = gossip.merges_left
                answer["agreement"] = describe_distance(gossip.distance)
            return answer
        case {"do": "invite" | "ban"}:
            return node.admission.do(request)
        case {"do": "export" | "join" as action}:
            raise ConfigError(
                f"the request '{action}' requires the field {_REQUIRED_FIELDS[action]}",
                code=ErrorCode.INVALID_REQUEST,
                subject=_REQUIRED_FIELDS[action],
            )
    actions = (
        "status, peers, stop, export, checkpoint, join, pause, resume, proceed, accept, finish, "
        "invite, ban"
    )
    raise ConfigError(
        f"unknown request '{str(request['do'])[:40]}'; expected one of {actions}",
        code=ErrorCode.INVALID_REQUEST,
        subject="do",
    )


def _is_choosing_run(node: ControlledNode) -> bool:
    """Such a node is online, and may wait for a partner that has yet to be invited."""
    return node.state is NodeState.STARTING and node.status().joining is not None


async def _export(node: ControlledNode, path: Path) -> dict[str, Any]:
    if not path.is_absolute():
        raise ConfigError(
            f"'{path}' is a relative path",
            "use an absolute path",
            code=ErrorCode.INVALID_REQUEST,
            subject="path",
        )
    try:
        await node.export(path)
    except TrainerError as error:
        message = f"the training process can't write the model: {last_line(error)}"
        raise ControlError(message, code=ErrorCode.TRAINER_UNAVAILABLE) from None
    size = path.stat().st_size  # noqa: ASYNC240 - a single stat of a file that was just written
    return {"path": str(path), "bytes": size}
