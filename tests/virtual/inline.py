"""Let a test itself be a script in virtual time: it calls `join`, and its nodes run while it waits.

`time.sleep`, `wait_for`, `in_thread` and the commands work as usual. The test must not wait for
anything else, such as a real thread or a process that talks to its nodes. Notices go to stderr.
"""

import asyncio
import contextvars
import time
from collections.abc import Callable, Container, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from pkgutil import resolve_name
from types import SimpleNamespace
from typing import Any

from p2pnode.loop.methods import lifecycle
from p2pnode.loop.swarm import Swarm
from p2pnode.network.libp2p.initial_weights import (
    HEADER_ONLY,
    HeaderAnswer,
    LinkHello,
    _name_digest,
    _prepare_reply,
)
from p2pnode.protocols.wire.identity import peer_text
from p2pnode.protocols.wire.messages import RUN_BYTES
from tests.virtual import scheduling
from tests.virtual.lab import Killed, Lab, Processes, current
from tests.virtual.links import Socket, Uplink

STEP_S_MIN = 0.002  # Otherwise no node would run beside a loop that never sleeps.
TEST_S_MAX = 600.0


class InlineLab(Lab):
    """Each data directory is a machine with a lasting address."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self._nodes: dict[Path, Processes] = {}
        self._scripts: list[scheduling.Thread] = []

    def crash(self, data_dir: Path) -> None:
        """Make a node vanish for its peers and its script. It still writes its last files."""
        self._nodes[data_dir].disconnect()

    def end(self) -> None:
        """End what the test has left running."""
        for script in self._scripts:
            script.interrupt(Killed())
            script.join()
        lifecycle._abort_all()
        time.sleep(1)  # The helper threads need a turn to end.

    def replacements(self, seed: int) -> dict[str, object]:
        real_step = Swarm.step

        def step(swarm: Swarm, *args: Any, **kwargs: Any) -> None:
            time.sleep(STEP_S_MIN)
            real_step(swarm, *args, **kwargs)

        replacements = super().replacements(seed)
        del replacements["p2pnode.notices._write"]
        del replacements["p2pnode.node.startup.assembly.control_server"]
        for name in replacements:
            if name.startswith(("time.", "os.")):
                replacements[name] = self._until_end(replacements[name], resolve_name(name))
        return replacements | {
            "asyncio.run": scheduling.run_coroutine,
            "p2pnode.loop.swarm.Swarm.step": step,
            "p2pnode.metadata.source.ThreadPoolExecutor": scheduling.InlineExecutor,
            "p2pnode.network.libp2p.initial_weights.fetch_headers": self._fetch_headers,
            "tests.support.threads.Future": scheduling.Future,
            "tests.support.threads.threading": SimpleNamespace(Thread=self._make_script),
        }

    def _until_end(self, fake: Any, real: Any) -> Callable[..., Any]:
        """A module that a test imports may keep a function, as with `from time import time`."""
        return lambda *arguments: (real if self.loop.is_closed() else fake)(*arguments)

    async def _fetch_headers(
        self,
        identity: object,
        addresses: Sequence[str],
        name: str | None,
        finished: Container[bytes],
    ) -> tuple[list[HeaderAnswer], list[str]]:
        """Unlike real members, these answer without an admission check."""
        answers = []
        for host in self._network.hosts.values():
            if set(host.addresses) & set(addresses):
                reply, file = _prepare_reply(host.offer, LinkHello(_name_digest(name), HEADER_ONLY))
                run = reply.instance[:RUN_BYTES]
                with file:
                    data = b"" if run in finished else file.read(reply.number)
                answers.append(HeaderAnswer(peer=peer_text(host.peer), run=run, data=data))
        return answers, []

    def _make_script(self, **options: Any) -> scheduling.Thread:
        self._scripts.append(scheduling.Thread(**options))
        return self._scripts[-1]

    def _spawn(self, log_path: Path) -> tuple[object, Socket]:
        earlier = self._nodes.get(log_path.parent)
        uplink = earlier.uplink if earlier else Uplink.of_machine(len(self._nodes))
        self._nodes[log_path.parent] = Processes(uplink)
        context = contextvars.copy_context()
        context.run(current.set, self._nodes[log_path.parent])
        return context.run(super()._spawn, log_path)


@contextmanager
def virtual_time(directory: Path, *, seed: int = 0) -> Iterator[InlineLab]:
    """Run a block in virtual time. It gets a `TimeoutError` after `TEST_S_MAX`."""
    lab = InlineLab(directory)
    with (
        lab.installed(seed),
        asyncio.Runner(loop_factory=lambda: lab.loop),
        scheduling.LoopOwner(lab.loop) as test,
    ):
        lab.loop.call_later(TEST_S_MAX, test.interrupt, TimeoutError("the test hangs"))
        try:
            yield lab
        finally:
            lab.end()
