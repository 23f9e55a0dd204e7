"""The race divides data as it says, judges the last member, and has links of the stated speed."""

import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
import torch

from benchmarks import ROOT
from benchmarks.common import network
from benchmarks.rivals import race
from benchmarks.rivals.settings import MEMBERS, Run

RUN = Run(system="p2pnode", variant="defaults", data="skewed", rate=0.001, interval=0, seed=1)
UPLOAD = """
import os, socket, threading, time
from benchmarks.common.network import Access, Network, address_of, enter_namespace

devices = [enter_namespace(0)]
server = socket.create_server((address_of(0), 1))
devices.append(enter_namespace(1))
hosts = [Access(up=1e9, down=1e9, queue_s=1), Access(up=100_000, down=1e9, queue_s=1)]
threading.Thread(target=Network(hosts, round_trip_s=0.2).carry, args=(devices,)).start()
started = time.monotonic()
with socket.create_connection((address_of(0), 1)) as client:
    print(time.monotonic() - started)
    client.sendall(bytes(100_000))
print(len(server.accept()[0].makefile("rb").read()), time.monotonic() - started, flush=True)
os._exit(0)
"""


@pytest.mark.parametrize(("data", "share"), [("similar", 0.3), ("skewed", 0.93)])
def test_members_get_equal_parts(data: str, share: float) -> None:
    labels = torch.arange(60_000) % 10
    parts = race.divide(labels, replace(RUN, data=data))
    assert torch.cat(list(parts)).sort().values.equal(torch.arange(len(labels)))
    for part in parts:
        assert len(part) == len(labels) / MEMBERS
        top_three = labels[part].bincount().topk(3).values.sum()
        assert top_three / len(part) == pytest.approx(share, abs=0.02)


def test_race_ends_when_the_last_member_holds_a_good_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(race.Submission, "accuracy", property(lambda self: self.steps / 100))
    referee = race.Referee(tmp_path, RUN)
    for name in ("1_0_99", "2_1_99", "3_2_99", "4_3_10", "5_0_10", "6_3_99"):
        (tmp_path / f"{name}.weights").touch()
        assert referee.find_finish() is None
    for name in ("10_0_99", "11_1_99"):
        (tmp_path / f"{name}.weights").touch()
    assert referee.find_finish() == 10


@pytest.mark.long
def test_an_upload_takes_at_least_its_time() -> None:
    if not network.is_available():
        pytest.skip("no network namespace with a TUN device can be made here")
    output = subprocess.check_output([sys.executable, "-c", UPLOAD], cwd=ROOT, timeout=120)
    connected_s, size, done_s = map(float, output.split())
    assert size == 100_000
    assert connected_s >= 0.2
    assert done_s >= 1.2
