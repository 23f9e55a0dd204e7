"""Runs each performance benchmark briefly, with real processes."""

from __future__ import annotations

import json
import sys

import pytest
from typer.testing import CliRunner, Result

from benchmarks.resources.performance.__main__ import app
from p2pnode.cli.render import ExitStatus
from tests.support.processes import alive, descendants, running
from tests.support.waiting import wait_for

pytestmark = pytest.mark.long
WAYS = {"ours", "tls", "tcp"}
COMMAND = (sys.executable, "-m", "benchmarks.resources.performance")


def benchmark(*args: str) -> Result:
    return CliRunner().invoke(app, args, catch_exceptions=False)


def test_transfer_measures_all_methods_in_one_run() -> None:
    done = benchmark("transfer", "--mib", "2", "--repeat", "1", "--json")
    assert done.exit_code == ExitStatus.OK, done.stderr
    document = json.loads(done.stdout)
    assert document["ok"] is True
    assert [size["mib"] for size in document["sizes"]] == [2]
    for size in document["sizes"]:
        assert set(size["ways"]) == WAYS
        for way in size["ways"].values():
            assert 0 < way["min"] <= way["mb_per_s"] <= way["max"]
            assert way["cpu_s_per_gb"] > 0
        assert 0 < size["ratio_to_tcp"] < 5
        assert 0 < size["ratio_to_tls"] < 5
    for when in ("idle", "during_bulk"):
        trips = document["round_trip"]["ours"][when]
        assert 0 < trips["p50_ms"] <= trips["p99_ms"]
    assert 0 < document["connect"]["ours"]["p50_ms"] < 200


def test_detects_a_corrupted_byte() -> None:
    done = benchmark("transfer", "--mib", "1", "--repeat", "1", "--json", "--damage", "ours")
    assert done.exit_code == ExitStatus.FAILED
    document = json.loads(done.stdout)
    assert document["ok"] is False
    assert document["error"].startswith("ours, 1 MiB: ")
    assert "doesn't match its digest" in document["error"]
    assert document["error"] in done.stderr


def test_detects_a_corrupted_byte_in_a_baseline_transfer() -> None:
    """Both baseline methods use the same check."""
    done = benchmark("transfer", "--mib", "1", "--repeat", "1", "--json", "--damage", "tls")
    assert done.exit_code == ExitStatus.FAILED
    assert (
        json.loads(done.stdout)["error"]
        == "tls, 1 MiB: tls 2: what came isn't what was sent: the digests differ"
    )


def test_child_processes_exit_with_the_benchmark() -> None:
    with running("hosts", "--count", "2", "--seconds", "60", command=COMMAND) as bench:
        wait_for(lambda: descendants(bench.pid), "the process of the nodes")
        started = list(descendants(bench.pid))
        bench.kill()
        wait_for(lambda: not any(map(alive, started)), "the end of what the bench started")


def test_hosts_in_one_process_connect_and_idle() -> None:
    done = benchmark("hosts", "--count", "4", "--seconds", "60", "--idle-seconds", "3", "--json")
    document = json.loads(done.stdout)
    assert document["connected_s"] <= document["all_heard_s"] < 60, "a shuffle or two"
    assert document["heard_least"] == 3
    assert document["dials_per_node_s"] < 1
    assert 0 < document["bytes_sent_per_node_s"] < 10_000
    assert 0 < document["mib_per_node"] < 20
    assert 3 <= document["links"] <= 6
    assert document["ok"] is (document["idle_cpu_percent_per_node"] <= 1)
    assert done.exit_code == (ExitStatus.OK if document["ok"] else ExitStatus.FAILED)


def test_daemons_connect_and_idle() -> None:
    done = benchmark("daemons", "--count", "2", "--seconds", "30", "--idle-seconds", "2", "--json")
    document = json.loads(done.stdout)
    assert document["connected_s"] <= document["all_known_s"] < 30
    assert 20 < document["mib_per_node"] < 300
    assert document["mib_per_node"] + 50 < document["mib_per_node_with_trainer"], (
        "torch is in the training process only"
    )
    assert 0 <= document["idle_cpu_percent_per_node"] <= document["idle_cpu_percent_most"]
    assert document["ok"] is (document["idle_cpu_percent_per_node"] <= 1)
    assert done.exit_code == (ExitStatus.OK if document["ok"] else ExitStatus.FAILED)


def test_scalar_addition_is_compared_with_randn() -> None:
    done = benchmark("scalars", "--params", "2000", "--entries", "8,64", "--repeat", "1", "--json")
    document = json.loads(done.stdout)
    assert [size["entries"] for size in document["sizes"]] == [8, 64]
    assert document["ratio_to_randn"] == min(size["ratio_to_randn"] for size in document["sizes"])
    assert done.exit_code == (ExitStatus.OK if document["ok"] else ExitStatus.FAILED)


@pytest.mark.parametrize(
    ("option", "counts"),
    [
        ("--params", ""),
        ("--params", "1000,"),
        ("--params", "1e6"),
        ("--entries", "0"),
        ("--entries", "100001"),
    ],
)
def test_rejects_invalid_counts(option: str, counts: str) -> None:
    done = benchmark("scalars", option, counts)
    assert done.exit_code == ExitStatus.BAD_INPUT
    assert "whole numbers from 1 to" in done.stderr


@pytest.mark.parametrize("sizes", ["", "0", "16,", "1.5", "4096"])
def test_rejects_invalid_sizes(sizes: str) -> None:
    done = benchmark("transfer", "--mib", sizes)
    assert done.exit_code == ExitStatus.BAD_INPUT
    assert "whole MiB from 1 to" in done.stderr
