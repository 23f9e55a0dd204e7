"""Measures what a swarm costs one training loop in time, memory and disk space.

The same processes first run the bare loop together, for a part of the steps. All data are random,
so the figures say nothing about learning. A pause is the wall time of a call of `Swarm.step`. With
real steps, it includes any wait for kernels that the loop has queued.
"""

import statistics
import time
from pathlib import Path

import psutil
import torch
from torch import Tensor

from benchmarks.common.records import Record
from benchmarks.gpu.models import build_model, compute_loss, count_parameters
from benchmarks.gpu.rows import CostRow
from benchmarks.gpu.sites import Site, file_digest, log_progress, read_status

WARM_UP_STEPS = 5  # They choose the kernels, and give the optimizer its state.
BARE_STEPS_MAX = 100
BARE_PADDED_STEPS = 10  # Enough to notice a step that takes longer than its padding.
PROGRESS_INTERVAL_STEPS = 100
MB = 1e6
GB = 1e9


class Loop:
    """A model with AdamW, which takes real steps on random batches."""

    bare_steps = BARE_STEPS_MAX

    def __init__(self, row: CostRow, *, device: torch.device, seed: int) -> None:
        self.model = build_model(row.model, device=device, seed=seed)
        self._row = row
        self._device = device
        self._is_cuda = device.type == "cuda"
        self._optimizer = torch.optim.AdamW(self.model.parameters(), lr=1e-4, fused=True)

    def step(self) -> Tensor:
        loss = compute_loss(self.model, *self.model.random_batch(self._row.batch))
        loss.backward()
        self._optimizer.step()
        self._optimizer.zero_grad()
        return loss.detach()

    def end_pause(self) -> None:
        """Called after `Swarm.step`. A real loop does not wait for the device."""

    def synchronize(self) -> None:
        if self._is_cuda:
            torch.cuda.synchronize(self._device)

    def memory(self) -> int:
        """Return the bytes that tensors hold on the GPU."""
        return torch.cuda.memory_allocated(self._device) if self._is_cuda else 0

    def peak_memory(self) -> int:
        return torch.cuda.max_memory_allocated(self._device) if self._is_cuda else 0

    def reset_peak_memory(self) -> None:
        if self._is_cuda:
            torch.cuda.reset_peak_memory_stats(self._device)


class PaddedLoop(Loop):
    """Takes optimizer steps on random gradients, and sleeps for the rest of a step's time."""

    bare_steps = BARE_PADDED_STEPS

    def step(self) -> Tensor:
        due_at = time.monotonic() + self._row.step_s
        for parameter in self.model.parameters():
            parameter.grad = torch.randn_like(parameter)
        self._optimizer.step()
        self._optimizer.zero_grad()
        loss = torch.ones((), device=self._device)
        self.synchronize()
        time.sleep(max(0.0, due_at - time.monotonic()))
        return loss

    def end_pause(self) -> None:
        self.synchronize()  # Otherwise the next padding would hide the kernels of p2pnode.


def measure(site: Site, row: CostRow) -> Record:
    """Train as one member, and return its figures."""
    case = site.case
    kind = PaddedLoop if row.step_s else Loop
    loop = kind(row, device=torch.device(case.device), seed=case.seed)
    torch.manual_seed(1000 * case.seed + site.index + 1)
    parameters = count_parameters(loop.model)
    step_s, bare_peak = _run_bare(loop, site)
    bare_s = case.steps * step_s
    bare_memory = loop.memory()
    script = psutil.Process()
    bare_resident = script.memory_info().rss

    site.meet("joining")
    log_progress(f"joining; a bare step takes {step_s:.4f} s")
    started = time.monotonic()
    with site.join(loop.model) as swarm:
        joined = time.monotonic()
        log_progress(f"joined in {joined - started:.1f} s")
        pauses_s = []
        pauses_cpu_s = 0.0
        for number in range(1, case.steps + 1):
            loss = loop.step()
            called = time.monotonic()
            cpu_s = time.thread_time()
            swarm.step(loss)
            pauses_cpu_s += time.thread_time() - cpu_s
            loop.end_pause()
            pauses_s.append(time.monotonic() - called)
            if number % PROGRESS_INTERVAL_STEPS == 0:
                log_progress(f"step {number}: the longest pause took {max(pauses_s):.2f} s")
        loop.synchronize()
        trained = time.monotonic()

        memory = loop.memory()
        status = read_status(swarm)
        node = psutil.Process(status.pid)
        node_cpu_s = sum(node.cpu_times()[:2])
        traffic_gb = (status.bytes_sent + status.bytes_received) / GB
        figures = {
            "bare_s": bare_s,
            "join_s": joined - started,
            "loop_s": trained - joined,
            "pause_median_ms": 1000 * statistics.median(pauses_s),
            "pause_longest_s": max(pauses_s),
            "pauses_s": sum(pauses_s),
            "pauses_cpu_s": pauses_cpu_s,
            "sent_mb": status.bytes_sent / MB,
            "received_mb": status.bytes_received / MB,
            "node_cpu_s": node_cpu_s,
            "node_cpu_s_per_gb": node_cpu_s / traffic_gb,
            "gpu_bytes_per_parameter": (memory - bare_memory) / parameters,
            "script_bytes_per_parameter": (script.memory_info().rss - bare_resident) / parameters,
            "node_bytes_per_parameter": node.memory_info().rss / parameters,
            "drift": status.drift.value,
        }
        log_progress(f"closing: {figures}")
        closing = time.monotonic()
    loop.synchronize()
    close_s = time.monotonic() - closing
    return {
        "ratio": (trained - started + close_s) / bare_s,
        "close_s": close_s,
        **figures,
        "gpu_peak_bytes_per_parameter": (loop.peak_memory() - bare_peak) / parameters,
        "disk_bytes_per_parameter": _disk_bytes(site.data_dir) / parameters,
        "parameters": parameters,
        "digest": file_digest(loop.model),
    }


def _run_bare(loop: Loop, site: Site) -> tuple[float, int]:
    """Return the seconds and the peak GPU memory of a step, and leave the weights as they were."""
    initial = {name: value.to("cpu", copy=True) for name, value in loop.model.state_dict().items()}
    for _ in range(WARM_UP_STEPS):
        loop.step()
    loop.synchronize()
    loop.reset_peak_memory()  # cuDNN has tried kernels with large workspaces.
    site.meet("warm")
    steps = min(loop.bare_steps, site.case.steps)
    started = time.monotonic()
    for _ in range(steps):
        loop.step()
    loop.synchronize()
    step_s = (time.monotonic() - started) / steps
    loop.model.load_state_dict(initial)
    return step_s, loop.peak_memory()


def _disk_bytes(directory: Path) -> int:
    """Return the size of all files. Hard links to one file count once."""
    files = [path.stat() for path in directory.rglob("*") if path.is_file()]
    return sum({file.st_ino: file.st_size for file in files}.values())
