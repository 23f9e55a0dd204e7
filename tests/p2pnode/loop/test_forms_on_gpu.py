"""Two real scripts learn together in each form in which people use a GPU.

These tests need a real GPU. `REHEARSE_ON_CPU=1` runs the forms that a CPU has too. They are
independent, so `-n 6 --dist load` spreads them, and `-rP` shows their figures.
"""

import json
import re
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.forms import EPOCH_STEPS, EPOCHS, FORMS, MEMBERS, real_device
from tests.support.processes import ROOT, environment
from tests.support.scripts import ALONE
from tests.support.waiting import COME_S, wait_for

pytestmark = pytest.mark.long

PLAIN_ACCURACY = 0.97  # Measured on a CPU.
ACCURACY_MARGIN = 0.03  # Eleven of the 360 test images.
WARNING = re.compile(r"warning:", re.IGNORECASE)
TORCH_ADVICE = re.compile(r"TensorFloat32 tensor cores|/torch/.*(Deprecation|Future)Warning")
LOG_END_CHARACTERS = 2500


def run_members(name: str, device: str, directory: Path) -> list[str]:
    """Run both scripts to their end, and return their output."""
    logs = [directory / f"{index}.out" for index in range(MEMBERS)]
    variables = environment(**ALONE, NCCL_SOCKET_IFNAME="lo", GLOO_SOCKET_IFNAME="lo")
    processes = []

    def is_over() -> bool:
        statuses = [process.poll() for process in processes]
        return any(statuses) or None not in statuses

    with ExitStack() as stack:
        for index, log in enumerate(logs):
            process = subprocess.Popen(
                [sys.executable, "-m", "tests.support.forms", name, str(index), device, directory],
                cwd=ROOT,
                env=variables,
                stdout=stack.enter_context(log.open("wb")),
                stderr=subprocess.STDOUT,
            )
            processes.append(stack.enter_context(process))
            stack.callback(process.kill)
        try:
            wait_for(is_over, "the scripts' end", timeout_s=2 * COME_S)
        finally:
            for log in logs:
                print(f"{log.name}: {log.read_text()[-LOG_END_CHARACTERS:]}")
    assert [process.returncode for process in processes] == [0] * MEMBERS
    return [log.read_text() for log in logs]


@pytest.mark.parametrize("name", FORMS)
def test_ends_with_identical_files_and_the_plain_accuracy(name: str, tmp_path: Path) -> None:
    check_form(name, real_device(needs_gpu=FORMS[name].needs_gpu), tmp_path)


def test_fsdp_with_one_rank_works_on_a_cpu_too(tmp_path: Path) -> None:
    check_form("fsdp", "cpu", tmp_path)


def check_form(name: str, device: str, tmp_path: Path) -> None:
    lines = "\n".join(run_members(name, device, tmp_path)).splitlines()
    members = [json.loads((tmp_path / f"{index}.json").read_text()) for index in range(MEMBERS)]
    files = {(tmp_path / f"{index}.safetensors").read_bytes() for index in range(MEMBERS)}
    is_identical = len(files) == 1
    print(f"form {name}: {is_identical=} {members}")

    assert is_identical
    for figures in members:
        assert figures["accuracy"] == pytest.approx(PLAIN_ACCURACY, abs=ACCURACY_MARGIN)
        assert figures["waiting_steps"] < EPOCHS * EPOCH_STEPS / 2, figures["waits"]
    assert [line for line in lines if WARNING.search(line) and not TORCH_ADVICE.search(line)] == []
