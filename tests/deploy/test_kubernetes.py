"""Run the pods of deploy/kubernetes.yaml as processes, under the conditions that a kubelet sets.

Arguments, variables and probes come from the manifest. A pod's volume is a directory, and its DNS
name is a port of localhost. The root file system is read-only where mount namespaces are allowed.
"""

from __future__ import annotations

import re
import shutil
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest

from p2pnode.monitoring.client import ask, fetch_status
from p2pnode.status.alerts import AlertCode
from p2pnode.status.node import NodeStatus, RefusalKind
from tests.support.processes import P2PNODE, ROOT, environment, state_of
from tests.support.waiting import COME_S, wait_for

yaml = pytest.importorskip("yaml")

# Binds the volume, which is $0, and then makes all other disks read-only.
READ_ONLY_ROOT = (
    *("unshare", "--user", "--map-root-user", "--mount", "sh", "-ec"),
    """mount --bind "$0" "$0"
    for path in / /tmp /var/tmp "$PWD"; do
        mount -o remount,bind,ro "$(findmnt -no TARGET -T "$path" | tail -n 1)"
    done
    exec "$@" """,
)


class Pod:
    """One pod of the StatefulSet, with a volume that outlives its process."""

    def __init__(self, index: int, place: Path) -> None:
        service, stateful_set = yaml.safe_load_all((ROOT / "deploy/kubernetes.yaml").read_text())
        (self.container,) = stateful_set["spec"]["template"]["spec"]["containers"]
        assert stateful_set["spec"]["serviceName"] == service["metadata"]["name"]
        self.name = f"{stateful_set['metadata']['name']}-{index}"
        self.volume = place / self.name
        self.directory = self.volume / "node"
        self.log = place / f"{self.name}.log"
        with socket.create_server(("127.0.0.1", 0)) as listener:
            port = listener.getsockname()[1]
        self._fields = {
            "metadata.name": self.name,
            "metadata.labels['apps.kubernetes.io/pod-index']": str(index),
        }
        self._stand_ins = {
            self.container["volumeMounts"][0]["mountPath"]: str(self.volume),
            f"/{self.name}.{service['metadata']['name']}": "/localhost",
            "/0.0.0.0": "/127.0.0.1",
            f"/tcp/{service['spec']['ports'][0]['port']}": f"/tcp/{port}",
        }
        self._variables: dict[str, str] = {}

    @contextmanager
    def running(self, secret: str | None) -> Iterator[None]:
        """Start the container, pass its probes, and delete the pod at the end."""
        self._mount_with_fs_group()
        self._set_variables(secret)
        with self.log.open("w") as log:
            process = subprocess.Popen(
                self._command(self.container["args"]),
                cwd=ROOT,
                env=self._environment(),
                stdout=log,
                stderr=log,
            )
        try:
            wait_for(
                lambda: process.poll() is not None or state_of(self.directory) == "running",
                "the pod's start",
            )
            assert process.poll() is None, self.log.read_text()
            yield
            process.terminate()
            assert process.wait(COME_S) == 0
        finally:
            process.kill()
            process.wait()

    def exec(self, command: list[str]) -> str:
        """Do what `kubectl exec` does."""
        assert command[0] == "p2pnode"
        arguments = self._command(command[1:])
        return subprocess.check_output(arguments, cwd=ROOT, env=self._environment(), text=True)

    def status(self) -> NodeStatus:
        return fetch_status(self.directory, COME_S)

    def _mount_with_fs_group(self) -> None:
        self.volume.mkdir(exist_ok=True)
        for path in (self.volume, *self.volume.rglob("*")):
            path.chmod(path.stat().st_mode | (0o2770 if path.is_dir() else 0o660))

    def _set_variables(self, secret: str | None) -> None:
        self._variables = {}
        for variable in self.container["env"]:
            match variable:
                case {"name": name, "value": value}:
                    self._variables[name] = self._expand(value)
                case {"name": name, "valueFrom": {"fieldRef": {"fieldPath": path}}}:
                    self._variables[name] = self._fields[path]
                case {"name": name, "valueFrom": {"secretKeyRef": {"optional": True}}}:
                    self._variables |= {} if secret is None else {name: secret}
                case _:
                    pytest.fail(f"unknown kind of variable: {variable}")

    def _expand(self, text: str) -> str:
        text = re.sub(r"\$\((\w+)\)", lambda match: self._variables[match[1]], text)
        pattern = "|".join(map(re.escape, self._stand_ins))
        return re.sub(pattern, lambda match: self._stand_ins[match[0]], text)

    def _environment(self) -> dict[str, str]:
        neighbor = {"P2PNODE_WEB_PORT": "tcp://10.96.0.17:80", "P2PNODE_WEB_SERVICE_PORT": "80"}
        # A fixed pace leaves the CPU to other tests.
        variables = environment(HOME=str(self.volume), P2PNODE_CYCLE_S="1", **neighbor)
        return variables | self._variables

    def _command(self, arguments: list[str]) -> list[Any]:
        prefix = [*READ_ONLY_ROOT, self.volume]
        if not shutil.which("unshare") or subprocess.run([*prefix, "true"], cwd=ROOT).returncode:
            prefix = []
        return [*prefix, *P2PNODE, *map(self._expand, arguments)]


def has_updates_of(pod: Pod, authors: int) -> bool:
    ledger = pod.status().ledger
    return ledger is not None and ledger.authors >= authors


@pytest.mark.long
def test_creator_rejoins_after_losing_its_volume(tmp_path: Path) -> None:
    creator = Pod(0, tmp_path)
    member = Pod(1, tmp_path)
    with ExitStack() as pods:
        with creator.running(secret=None):
            for probe in ("startupProbe", "livenessProbe"):
                creator.exec(creator.container[probe]["exec"]["command"])
            pods.enter_context(member.running(creator.exec(["p2pnode", "invite"])))
            wait_for(lambda: has_updates_of(member, authors=2), "an exchange of updates")
            lost_id = creator.status().peer_id
        shutil.rmtree(creator.volume)

        # Without an invitation, the pod creates a second swarm. The member reports the fix.
        with creator.running(secret=None):
            wait_for(lambda: "lost its data directory" in member.log.read_text(), "the advice")
            status = member.status()
            assert (lost_id, RefusalKind.REPLACED) in [
                (refusal.peer_id, refusal.kind) for refusal in status.refusals
            ]
            (alert,) = [alert for alert in status.alerts if alert.code is AlertCode.LINK_REFUSED]
            assert "p2pnode invite" in alert.remedy

        with creator.running(member.exec(["p2pnode", "invite"])):
            assert creator.directory.stat().st_mode & 0o777 == 0o700
            wait_for(lambda: has_updates_of(creator, authors=3), "the swarm's history")
            wait_for(lambda: has_updates_of(member, authors=3), "the creator's new updates")
            assert len(ask(member.directory, {"do": "peers"})["roster"]) == 3
            assert not member.status().refusals
