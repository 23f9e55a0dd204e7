"""A script that trains a CNN on skewed digits, in each of the forms in which people use a GPU.

    python -m tests.support.forms FORM INDEX DEVICE DIRECTORY

Two members run it, with the indexes 0 and 1. Each leaves its model and its figures in `DIRECTORY`.
"""

import json
import os
import subprocess
import sys
import warnings
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass
from pathlib import Path

import pytest
import torch
from safetensors.torch import save_file
from torch import Tensor, distributed, nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, RandomSampler, TensorDataset

import p2pnode
from p2pnode.tasks.digits import digits
from tests.support.scripts import invitation_of

REHEARSAL_VARIABLE = "REHEARSE_ON_CPU"
MEMBERS = 2
EPOCHS = 4
EPOCH_STEPS = 100
BATCH = 64
OWN_CLASS_SHARE = 0.97
GRAPH_WARM_UP_STEPS = 3

Step = Callable[[Tensor, Tensor], Tensor]


@dataclass(frozen=True, slots=True, kw_only=True)
class Form:
    """How a script differs from the plain one, which uses float32 and AdamW."""

    dtype: torch.dtype = torch.float32
    autocast: torch.dtype | None = None  # With float16, the loss is scaled.
    optimizer: str = "adamw"  # Or "sgd" or "muon".
    is_fused: bool = False
    wrapper: str = ""  # "ddp" or "fsdp" with one rank, or a mode of `torch.compile`.
    compiles_loss: bool = False  # Together with the model, into a CUDA graph.
    exports_in_capture: bool = False  # The thread that answers the node then uses the GPU.
    capture: str = ""  # Whether a CUDA graph of the whole step is made "before" or "after" `join`.
    has_batch_norm: bool = False
    has_cpu_peer: bool = False
    has_default_device: bool = False
    has_side_stream: bool = False
    has_workers: bool = False
    is_channels_last: bool = False
    is_deterministic: bool = False
    shares_gradients: bool = False
    counts_waits: bool = False

    @property
    def needs_gpu(self) -> bool:
        return bool(self.capture) or self.has_side_stream or self.counts_waits


FORMS = {
    "plain": Form(),
    "compile": Form(wrapper="default"),
    "reduce-overhead": Form(wrapper="reduce-overhead"),
    "compiled-loss": Form(compiles_loss=True),
    "graph": Form(capture="after"),
    "graph-export": Form(capture="after", exports_in_capture=True),
    "graph-before": Form(capture="before"),
    "stream": Form(has_side_stream=True),
    "sync-free": Form(counts_waits=True),
    "cpu-peer": Form(has_cpu_peer=True),
    "scaler": Form(autocast=torch.float16),
    "scaler-fused": Form(autocast=torch.float16, is_fused=True),
    "fused": Form(is_fused=True),
    "sgd-fused": Form(optimizer="sgd", is_fused=True),
    "muon": Form(optimizer="muon"),
    "autocast": Form(autocast=torch.bfloat16),
    "bf16": Form(dtype=torch.bfloat16),
    "channels-last": Form(is_channels_last=True),
    "shared": Form(shares_gradients=True),
    "shared-scaler": Form(shares_gradients=True, autocast=torch.float16),
    "shared-cpu-peer": Form(shares_gradients=True, has_cpu_peer=True),
    "ddp": Form(wrapper="ddp"),
    "fsdp": Form(wrapper="fsdp"),
    "default-device": Form(has_default_device=True),
    "deterministic": Form(is_deterministic=True),
    "workers": Form(has_workers=True),
    "plain-norm": Form(has_batch_norm=True),
    "graph-norm": Form(capture="after", has_batch_norm=True),
    "reduce-overhead-norm": Form(wrapper="reduce-overhead", has_batch_norm=True),
    "scaler-norm": Form(autocast=torch.float16, has_batch_norm=True),
}


def real_device(*, needs_gpu: bool = False) -> str:
    """Return "cuda", or "cpu" in a rehearsal. Skip the test if neither applies."""
    if os.environ.get(REHEARSAL_VARIABLE):
        if needs_gpu:
            pytest.skip("only a GPU has this form")
        return "cpu"
    if not torch.cuda.is_available():
        pytest.skip(f"no real GPU; {REHEARSAL_VARIABLE}=1 uses the CPU")
    return "cuda"


class Training:
    """The model, the optimizers and the data of one member."""

    def __init__(self, form: Form, *, index: int, device: torch.device, directory: Path) -> None:
        self._form = form
        self._device = device
        task = digits(p2pnode.Shard(0, 1, 0))
        images, labels = task.train_data
        is_own = _owners(labels) == index
        self.data = TensorDataset(images[is_own].view(-1, 1, 8, 8), labels[is_own])
        self._images = self.data.tensors[0].to(device, form.dtype)
        self._labels = self.data.tensors[1].to(device)
        self._test_data = task.test_data

        if form.has_default_device:
            torch.set_default_device(device)
        torch.manual_seed(index)
        self._network = _network(form).to(device, form.dtype)
        if form.is_channels_last:
            self._network.to(memory_format=torch.channels_last)
        self.model = self._wrap(directory / f"{index}.group")
        self._optimizers = self._make_optimizers()
        # The scale starts too high and grows often, so that some steps overflow and are skipped.
        self._scaler = torch.amp.GradScaler(
            device.type,
            init_scale=2.0**22,
            growth_interval=40,
            enabled=form.autocast is torch.float16,
        )
        self._loss: Step = lambda images, labels: cross_entropy(self.model(images), labels)
        if form.compiles_loss:
            self._loss = torch.compile(self._loss, mode="reduce-overhead")

    def batches(self) -> Iterable[tuple[Tensor, Tensor]]:
        """Return the batches of one epoch."""
        if self._form.has_workers:
            sampler = RandomSampler(self.data, num_samples=EPOCH_STEPS * BATCH)
            is_cuda = self._device.type == "cuda"
            return DataLoader(self.data, BATCH, sampler=sampler, num_workers=2, pin_memory=is_cuda)
        choices = torch.randint(len(self.data), (EPOCH_STEPS, BATCH), device=self._device)
        return [(self._images[chosen], self._labels[chosen]) for chosen in choices]

    def step(self, images: Tensor, labels: Tensor) -> Tensor:
        images = images.to(self._device, non_blocking=True)
        labels = labels.to(self._device, non_blocking=True)
        self.model.zero_grad()
        dtype = self._form.autocast
        with torch.autocast(self._device.type, dtype) if dtype else nullcontext():
            loss = self._loss(images, labels)
        self._scaler.scale(loss).backward()
        for optimizer in self._optimizers:
            self._scaler.step(optimizer)
        self._scaler.update()
        return loss.detach()

    def capture_step(self, meanwhile: Callable[[], object] = lambda: None) -> Step:
        """Return a replacement of `step` that replays a CUDA graph."""
        static_images = self._images[:BATCH].clone()
        static_labels = self._labels[:BATCH].clone()
        with side_stream():
            for _ in range(GRAPH_WARM_UP_STEPS):
                self.step(static_images, static_labels)
        self.model.zero_grad()
        graph = torch.cuda.CUDAGraph()
        with torch.cuda.graph(graph):
            static_loss = self.step(static_images, static_labels)
            meanwhile()

        def replay(images: Tensor, labels: Tensor) -> Tensor:
            static_images.copy_(images)
            static_labels.copy_(labels)
            graph.replay()
            return static_loss

        return replay

    def save(self, path: Path) -> None:
        state = {}
        for name, value in self._network.state_dict().items():
            whole = value.full_tensor() if hasattr(value, "full_tensor") else value
            state[name] = whole.cpu().contiguous()
        save_file(state, path)

    @torch.no_grad()
    def accuracy(self) -> float:
        images, labels = self._test_data
        logits = self._network.eval()(images.view(-1, 1, 8, 8).to(self._device, self._form.dtype))
        return (logits.argmax(dim=1).cpu() == labels).float().mean().item()

    def _wrap(self, rendezvous: Path) -> nn.Module:
        wrapper = self._form.wrapper
        if not wrapper:
            return self._network
        if wrapper not in ("ddp", "fsdp"):
            return torch.compile(self._network, mode=wrapper)
        backend = "gloo"
        if self._device.type == "cuda":
            backend = "nccl"
            torch.cuda.set_device(0)
        distributed.init_process_group(backend, rendezvous.as_uri(), rank=0, world_size=1)
        if wrapper == "ddp":
            return nn.parallel.DistributedDataParallel(self._network)
        from torch.distributed.device_mesh import init_device_mesh
        from torch.distributed.fsdp import fully_shard  # It takes seconds to import.

        return fully_shard(self._network, mesh=init_device_mesh(self._device.type, (1,)))

    def _make_optimizers(self) -> list[torch.optim.Optimizer]:
        form = self._form
        parameters = dict(self._network.named_parameters())
        fused = form.is_fused or None  # False would also turn the `foreach` kernels off.
        if form.optimizer == "sgd":
            return [torch.optim.SGD(parameters.values(), lr=0.03, momentum=0.9, fused=fused)]
        optimizers = []
        if form.optimizer == "muon":
            optimizers.append(torch.optim.Muon([parameters.pop("6.weight")], lr=0.005))
        is_captured = bool(form.capture)
        adam = torch.optim.AdamW(parameters.values(), lr=0.002, fused=fused, capturable=is_captured)
        return [adam, *optimizers]


@contextmanager
def side_stream() -> Iterator[None]:
    """Queue the block's kernels on a new stream, between those before it and those after it."""
    stream = torch.cuda.Stream()
    stream.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(stream):
        yield
    torch.cuda.current_stream().wait_stream(stream)


@contextmanager
def record_waits(waits: list[set[str]]) -> Iterator[None]:
    """Append the lines of code at which the block has waited for the GPU, if there are any."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        torch.cuda.set_sync_debug_mode("warn")
        yield
        torch.cuda.set_sync_debug_mode("default")
    lines = {
        f"{Path(warning.filename).name}:{warning.lineno}"
        for warning in caught
        if "called a synchronizing" in str(warning.message)
    }
    if lines:
        waits.append(lines)


def train(form: Form, *, index: int, device: str, directory: Path) -> None:
    """Train as one member. The first one creates the swarm."""
    if form.is_deterministic:
        os.environ["CUBLAS_WORKSPACE_CONFIG"] = ":4096:8"
        torch.use_deterministic_algorithms(True)
    own_device = torch.device("cpu" if index and form.has_cpu_peer else device)
    training = Training(form, index=index, device=own_device, directory=directory)
    step = training.capture_step() if form.capture == "before" else training.step
    waits: list[set[str]] = []
    with p2pnode.join(
        training.model,
        steps=EPOCHS * EPOCH_STEPS,
        min_members=MEMBERS,
        samples=len(training.data),
        share_gradients=form.shares_gradients,
        invitation=invitation_of(directory / "0") if index else None,
        data_dir=directory / str(index),
        quiet=True,
    ) as swarm:
        if form.exports_in_capture:
            export = ["p2pnode", "export", str(directory / f"{index}.early.safetensors")]
            command = [sys.executable, "-m", *export, "--data-dir", str(directory / str(index))]
            step = training.capture_step(lambda: subprocess.run(command, check=True))
        elif form.capture == "after":
            step = training.capture_step()
        with side_stream() if form.has_side_stream else nullcontext():
            for _ in range(EPOCHS):
                for images, labels in swarm.epoch(training.batches()):
                    with record_waits(waits) if form.counts_waits else nullcontext():
                        swarm.step(step(images, labels))
        drift = swarm.status().drift.value
    training.save(directory / f"{index}.safetensors")
    figures = {
        "accuracy": training.accuracy(),
        "drift": drift,
        "waiting_steps": len(waits),
        "waits": Counter(line for lines in waits for line in lines),
    }
    (directory / f"{index}.json").write_text(json.dumps(figures))
    if distributed.is_initialized():
        distributed.destroy_process_group()


def _network(form: Form) -> nn.Module:
    return nn.Sequential(
        nn.Conv2d(1, 16, kernel_size=3, padding=1),
        nn.BatchNorm2d(16) if form.has_batch_norm else nn.Identity(),
        nn.ReLU(),
        nn.Conv2d(16, 32, kernel_size=3, stride=2, padding=1),
        nn.ReLU(),
        nn.Flatten(),
        nn.Linear(512, 128),
        nn.ReLU(),
        nn.Linear(128, 10),
    )


def _owners(labels: Tensor) -> Tensor:
    """Return each sample's member. One has nearly all even digits, and the other the odd ones."""
    generator = torch.Generator().manual_seed(0)
    is_own = torch.rand(labels.shape, generator=generator) < OWN_CLASS_SHARE
    others = torch.randint(MEMBERS, labels.shape, generator=generator)
    return torch.where(is_own, labels % MEMBERS, others)


if __name__ == "__main__":
    name, index, device, directory = sys.argv[1:]
    train(FORMS[name], index=int(index), device=device, directory=Path(directory))
