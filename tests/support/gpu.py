"""Run test code where `device="cuda"` works: on a real GPU if there is one, or on an emulated one.

Example:
    def copy_back() -> int:
        tensor = torch.zeros(8, device="cuda")
        with record_traffic() as traffic:
            tensor.cpu()
        return traffic.down.total()

    def test_copies_once(emulated_gpu: GpuProcess) -> None:
        assert emulated_gpu.run(copy_back) == 32

Starting a process takes seconds, so make `emulated_gpu` a fixture with the scope of a module that
yields from `with gpu_process(is_emulated=True)`. `emulated_cuda` states what the emulation shows.
"""

import warnings
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from multiprocessing import get_context
from typing import Any

import pytest
import torch

from tests.support import emulated_cuda
from tests.support.emulated_cuda import Traffic


class GpuProcess:
    """A process that has a CUDA device. `gpu_process` starts it."""

    def __init__(self, executor: ProcessPoolExecutor) -> None:
        self._executor = executor

    def run[**Arguments, Result](
        self, work: Callable[Arguments, Result], *args: Arguments.args, **kwargs: Arguments.kwargs
    ) -> Result:
        """Call a module-level function in the process, and return its result or raise its error.

        Arguments and results are pickled, and must not hold tensors on the device.
        """
        return self._executor.submit(_run_isolated, work, *args, **kwargs).result()


@contextmanager
def gpu_process(*, is_emulated: bool = False, has_float64: bool = True) -> Iterator[GpuProcess]:
    """Start a process with a CUDA device, or skip the test if this machine cannot provide one.

    Args:
        is_emulated: Never use a real GPU. `record_traffic` requires this.
        has_float64: If False, an emulated device rejects float64, as Apple's MPS does.
    """
    is_emulated = is_emulated or not torch.cuda.is_available()
    if is_emulated and (obstacle := emulated_cuda.obstacle()):
        pytest.skip(obstacle)
    with ProcessPoolExecutor(max_workers=1, mp_context=get_context("spawn")) as executor:
        process = GpuProcess(executor)
        if is_emulated:
            process.run(emulated_cuda.install, has_float64=has_float64)
        process.run(warnings.simplefilter, "error")
        yield process


def daemon_settings() -> dict[str, str]:
    """Return the settings that give a `Daemon` a GPU, or skip the test if none can be provided."""
    if torch.accelerator.is_available():
        return {}
    if obstacle := emulated_cuda.obstacle():
        pytest.skip(obstacle)
    return {"trainer": "tests.support.emulated_trainer"}


def _run_isolated[Result](work: Callable[..., Result], /, *args: Any, **kwargs: Any) -> Result:
    """Call `work`. An assert of the emulated device lasts until then, and spoils no other test."""
    try:
        return work(*args, **kwargs)
    finally:
        emulated_cuda.clear_assert()


@contextmanager
def record_traffic() -> Iterator[Traffic]:
    """Record what passes between the host and the emulated device, in all threads."""
    assert torch.cuda.is_available(), "call this inside `GpuProcess.run`"
    assert emulated_cuda.is_installed(), "a real GPU has no counters"
    traffic = Traffic()
    emulated_cuda.recordings.append(traffic)
    try:
        yield traffic
    finally:
        with emulated_cuda.recording_lock:
            emulated_cuda.recordings.remove(traffic)
