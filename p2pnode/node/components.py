"""The components of a running node."""

from dataclasses import dataclass

from p2pnode.config.config import Config
from p2pnode.ipc.messages import Ready
from p2pnode.monitoring.sinks.recorder import MetricsRecorder
from p2pnode.network.access.policy import Access, OpenAccess
from p2pnode.network.discovery.runner import Discovery
from p2pnode.network.transport import Transport
from p2pnode.node.jobs.job_queue import JobQueue
from p2pnode.node.jobs.plateau_watch import PlateauWatch
from p2pnode.node.jobs.sample_intake import SampleIntake
from p2pnode.node.persistence.checkpointing import CheckpointWriter
from p2pnode.node.persistence.disk_writer import DiskWriter
from p2pnode.node.persistence.history_writer import HistoryWriter
from p2pnode.node.persistence.ledger_writer import LedgerWriter
from p2pnode.node.traffic.active_hours import ActiveHours
from p2pnode.node.traffic.data_cap import DailyDataCap
from p2pnode.node.traffic.uploads import Uploads
from p2pnode.node.trainers.client import TrainerClient
from p2pnode.protocols.core.core import Core
from p2pnode.protocols.wire.identity import Identity
from p2pnode.status.measurements import NodeInfo
from p2pnode.storage.blobs import Blobs
from p2pnode.storage.runs import Run


@dataclass(frozen=True, slots=True, kw_only=True)
class MemberComponents:
    """What every node has, even without a model. `config` includes the swarm's name and mode."""

    config: Config
    info: NodeInfo
    identity: Identity
    access: Access | OpenAccess
    disk: DiskWriter
    transport: Transport
    data_cap: DailyDataCap
    discovery: Discovery
    core: Core


@dataclass(frozen=True, slots=True, kw_only=True)
class Components(MemberComponents):
    """The components of a node that learns."""

    run: Run
    blobs: Blobs
    uploads: Uploads
    trainer: TrainerClient
    ready: Ready
    active_hours: ActiveHours
    jobs: JobQueue
    checkpoints: CheckpointWriter
    metrics: MetricsRecorder
    history: HistoryWriter
    intake: SampleIntake | None  # None unless the task has a `SampleBuffer`.
    bursts: SampleIntake | PlateauWatch | None  # None if this node is never satisfied.
    ledger_writer: LedgerWriter | None  # None in modes without a ledger.
