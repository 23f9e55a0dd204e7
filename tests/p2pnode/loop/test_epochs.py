"""An epoch ends with the shared model, and a script that would ship local weights is told."""

import copy
import io
import math
import pickle
from collections.abc import Callable, Iterable
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import Tensor, nn
from torch.nn.functional import cross_entropy
from torch.optim.swa_utils import AveragedModel, get_ema_multi_avg_fn
from torch.utils.data import DataLoader, TensorDataset

from p2pnode import OutcomeReason
from p2pnode.errors import ErrorCode
from p2pnode.learning.digest import weights_digest
from p2pnode.loop.methods.epochs import COPIES_WERE_LOCAL, EPOCH_UNFINISHED, LOCAL_STATE_DICT
from p2pnode.storage.directory import LOCAL_MODEL_FILE
from tests.support.errors import raises
from tests.support.ranks import distribute, finish_rank, gathered, run_job, start_rank
from tests.support.sites import (
    INPUTS,
    LABELS,
    Captured,
    Site,
    at_once,
    meet,
    network,
    one_outcome,
    real_nodes,
    take_step,
    weights_of,
)

pytestmark = pytest.mark.long

EPOCHS = 4
BATCH_SIZE = 5
ROWS = {"ann": slice(0, 140), "bob": slice(140, 200)}


def loader_of(site: Site) -> DataLoader[Any]:
    rows = ROWS[site.name]
    return DataLoader(TensorDataset(INPUTS[rows], LABELS[rows]), BATCH_SIZE)


def join_for_epochs(site: Site, model: nn.Module | None = None) -> None:
    site.join(EPOCHS * len(loader_of(site)), model, min_members=2)


def train_on(site: Site, batches: Iterable[Any]) -> None:
    model = site.swarm.model.train()
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for inputs, labels in batches:
        take_step(site.swarm, optimizer, cross_entropy(model(inputs), labels))


def digest_of(model: nn.Module) -> str:
    return weights_digest(model.state_dict())


@pytest.mark.smoke
def test_members_save_the_same_best_epoch_and_moving_average(
    ann: Site, bob: Site, capsys: Captured
) -> None:
    def script(site: Site) -> None:
        model = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.ReLU(), nn.Linear(8, 2))
        join_for_epochs(site, model)
        average = AveragedModel(model, multi_avg_fn=get_ema_multi_avg_fn(0.5), use_buffers=True)
        loader = loader_of(site)
        inputs = INPUTS[ROWS[site.name]]
        best = math.inf
        with site.swarm as swarm:
            for _ in range(EPOCHS):
                train_on(site, swarm.epoch(loader))
                average.update_parameters(model)
                own = cross_entropy(model.eval()(inputs), LABELS[ROWS[site.name]]).item()
                if (loss := swarm.mean(own, weight=len(inputs))) < best:
                    best = loss
                    torch.save(model.state_dict(), site.directory / "best.pt")
        torch.save(average.module.state_dict(), site.directory / "average.pt")
        assert best < 0.5

    at_once(partial(script, ann), partial(script, bob))
    one_outcome(ann, bob)
    for name in ("best.pt", "average.pt"):
        files = [torch.load(site.directory / name) for site in (ann, bob)]
        torch.testing.assert_close(*files, rtol=0, atol=0)
    lines = capsys.readouterr().err.splitlines()
    assert not [line for line in lines if "warning" in line and "invitation" not in line]
    assert not [line for line in lines if COPIES_WERE_LOCAL in line]


def swap_average_in_and_out(model: nn.Module) -> None:
    shared = copy.deepcopy(model.state_dict())
    model.load_state_dict({name: value + 1 for name, value in shared.items()})
    model.load_state_dict(shared)


def prune_one_weight(model: nn.Module) -> None:
    next(model.parameters()).data[3, 1] = 0


@pytest.mark.parametrize("edit", [swap_average_in_and_out, prune_one_weight])
def test_the_next_epoch_continues_from_the_local_weights_unless_they_were_changed(
    edit: Callable[[nn.Module], None], ann: Site, bob: Site
) -> None:
    def script(site: Site) -> None:
        join_for_epochs(site)
        train_on(site, site.swarm.epoch(loader_of(site)))
        edit(site.swarm.model)
        first_layer = next(site.swarm.model.parameters())  # The last may have been refit.
        edited = first_layer.detach().clone()
        with raises(ErrorCode.MISPLACED_CALL, "step"):
            site.swarm.step()
        next(iter(site.swarm.epoch(loader_of(site))))
        assert torch.equal(first_layer, edited) == (edit is prune_one_weight)
        site.swarm.close()

    at_once(partial(script, ann), partial(script, bob))


def test_weights_that_are_loaded_after_join_are_refused_unless_they_are_the_same(ann: Site) -> None:
    swarm = ann.join(EPOCHS * len(loader_of(ann)))
    swarm.model.load_state_dict(copy.deepcopy(swarm.model.state_dict()))
    next(iter(swarm.epoch(loader_of(ann))))
    swarm.model.load_state_dict(
        {name: 0.9 * value for name, value in swarm.model.state_dict().items()}
    )
    with swarm.shared():
        assert ann.loss > 0
    with raises(ErrorCode.MISPLACED_CALL, "weights"):
        train_on(ann, swarm.epoch(loader_of(ann)))
    assert swarm.steps == 0


def test_an_epoch_looks_like_its_loader_and_does_not_wait_in_an_open_ended_run(
    ann: Site, bob: Site, capsys: Captured
) -> None:
    ann.join(math.inf)
    bob.join(math.inf)  # He takes no step.
    loader = loader_of(ann)
    epoch = ann.swarm.epoch(loader)
    assert (len(epoch), epoch.dataset) == (len(loader), loader.dataset)
    epoch.mixup_enabled = False
    assert vars(loader)["mixup_enabled"] is False
    with pytest.raises(TypeError):
        len(ann.swarm.epoch(islice(loader, 2)))
    with raises(ErrorCode.INVALID_VALUE, "loader"):
        ann.swarm.epoch(3)  # type: ignore[arg-type]

    next(iter(epoch))  # A look at a batch is no epoch.
    for batches in (epoch, epoch, ann.swarm.epoch(islice(loader, 2))):
        train_on(ann, batches)
    assert ann.swarm.steps == 2 * len(loader) + 2
    assert EPOCH_UNFINISHED not in capsys.readouterr().err

    train_on(ann, islice(epoch, 2))  # Like a `break`, after which a script may step on.
    train_on(ann, islice(loader, 2))
    assert EPOCH_UNFINISHED not in capsys.readouterr().err
    at_once(ann.swarm.close, bob.swarm.close)


def test_a_script_that_saves_after_a_look_at_the_next_epoch_is_warned(
    ann: Site, capsys: Captured
) -> None:
    ann.join(math.inf)
    epoch = ann.swarm.epoch(loader_of(ann))
    train_on(ann, epoch)
    ann.swarm.model.state_dict()
    assert EPOCH_UNFINISHED not in capsys.readouterr().err
    next(iter(epoch))
    ann.swarm.model.state_dict()
    assert EPOCH_UNFINISHED in capsys.readouterr().err
    ann.swarm.close()


def test_buffers_and_local_layers_keep_what_a_script_sets_between_epochs(ann: Site) -> None:
    model = network()
    model.register_buffer("temperature", torch.tensor(1.0))
    ann.join(math.inf, model, share=lambda name: not name.startswith("2."))
    for _ in range(3):
        train_on(ann, ann.swarm.epoch(loader_of(ann)))
        model.get_buffer("temperature").mul_(0.5)
        nn.init.constant_(model.get_parameter("2.bias"), 7.0)
    ann.swarm.close()
    assert model.get_buffer("temperature") == 0.125
    assert model.get_parameter("2.bias").tolist() == [7.0, 7.0]


def test_a_script_that_copies_local_weights_is_warned_and_can_export_the_final_model(
    ann: Site, bob: Site, tmp_path: Path, capsys: Captured
) -> None:
    meet({ann: 60, bob: 60})
    ann.swarm.model.state_dict()  # These are still the run's weights.
    at_once(partial(ann.train, 50), partial(bob.train, 50))
    pickled = pickle.dumps(ann.swarm.model)
    assert b"p2pnode" not in pickled
    assert pickle.loads(pickled).state_dict()
    assert LOCAL_STATE_DICT not in capsys.readouterr().err

    for _ in range(2):
        best = copy.deepcopy(nn.Sequential(ann.swarm.model).state_dict())
    assert capsys.readouterr().err.count(LOCAL_STATE_DICT) == 1

    at_once(partial(ann.train, 10), partial(bob.train, 10))
    nn.Sequential(ann.swarm.model).load_state_dict(best)
    outcome, _ = at_once(ann.swarm.close, bob.swarm.close)
    assert outcome.reason is OutcomeReason.LOADED
    stderr = capsys.readouterr().err
    assert (stderr.count(COPIES_WERE_LOCAL), stderr.count(LOCAL_STATE_DICT)) == (2, 0)
    assert not any(layer._state_dict_pre_hooks for layer in ann.swarm.model.modules())

    ann.swarm.run.export(tmp_path / "final.safetensors")
    assert weights_digest(load_file(tmp_path / "final.safetensors")) == digest_of(bob.swarm.model)
    kept = load_file(ann.swarm.run.directory / LOCAL_MODEL_FILE)
    assert weights_digest(kept) == digest_of(ann.swarm.model)


def test_the_best_epoch_stays_even_if_it_is_the_last_and_a_continued_run_starts_from_it(
    ann: Site, bob: Site
) -> None:
    def with_empty_parameter() -> nn.Module:
        model = network()
        model.register_parameter("empty", nn.Parameter(torch.empty(0, 2)))
        return model

    def script(site: Site) -> str:
        join_for_epochs(site, with_empty_parameter())
        for _ in range(EPOCHS):
            train_on(site, site.swarm.epoch(loader_of(site)))
        best = copy.deepcopy(site.swarm.model)
        site.swarm.model.load_state_dict(best.state_dict())
        assert site.swarm.close().reason is OutcomeReason.LOADED
        assert digest_of(site.swarm.model) == digest_of(best)
        site.swarm.run.export(site.directory / "final.safetensors")
        assert load_file(site.directory / "final.safetensors").keys() == best.state_dict().keys()
        return digest_of(best)

    def continued(site: Site) -> str:
        site.join(10, with_empty_parameter(), min_members=2, continue_finished=True)
        with site.swarm:
            return digest_of(site.swarm.model)

    first, second = at_once(partial(script, ann), partial(script, bob))
    assert first == second
    assert at_once(partial(continued, ann), partial(continued, bob)) == [first, first]


def test_an_interrupted_script_exports_the_shared_model(
    ann: Site, bob: Site, tmp_path: Path
) -> None:
    def script(site: Site) -> Tensor:
        join_for_epochs(site)
        train_on(site, site.swarm.epoch(loader_of(site)))
        return site.weights

    shared, _ = at_once(partial(script, ann), partial(script, bob))
    next(iter(ann.swarm.epoch([None])))
    for parameter in ann.swarm.model.parameters():
        parameter.data += 100
    with pytest.raises(KeyboardInterrupt), ann.swarm:
        raise KeyboardInterrupt

    exported = network()
    ann.swarm.run.export(tmp_path / "model.safetensors")
    exported.load_state_dict(load_file(tmp_path / "model.safetensors"))
    assert (weights_of(exported) - shared).abs().max() < 1
    with raises(ErrorCode.INVALID_VALUE):
        ann.swarm.run.export(tmp_path / "model.pt")
    bob.swarm.suspend()


def train_epochs(site: Site, model: nn.Module, *, swaps: bool) -> list[str]:
    join_for_epochs(site, model)
    digests = []
    for _ in range(EPOCHS):
        train_on(site, site.swarm.epoch(loader_of(site)))
        digests.append(weights_digest({"weights": site.weights}))
        if swaps:
            swap_average_in_and_out(model)
    return digests


def train_in_a_job(site: Site, result: Path) -> None:
    rank = start_rank()
    model = nn.parallel.DistributedDataParallel(network())
    compiled: Any = torch.compile(model, backend="eager")
    digests = train_epochs(site, compiled, swaps=rank == 0)
    next(iter(site.swarm.epoch([None])))
    assert torch.equal(*gathered(site.weights))
    site.swarm.close()
    result.with_suffix(f".{rank}").write_text(" ".join(digests))
    finish_rank()


@real_nodes
def test_all_ranks_of_a_compiled_job_end_each_epoch_with_the_shared_model(
    ann: Site, bob: Site, tmp_path: Path
) -> None:
    def script() -> None:
        digests.extend(train_epochs(ann, network(), swaps=False))
        ann.swarm.close()

    digests: list[str] = []
    result = tmp_path / "digests"
    run_job(train_in_a_job, bob, result, beside=script)
    assert len(set(digests)) == EPOCHS
    for rank in range(2):
        assert result.with_suffix(f".{rank}").read_text().split() == digests


def validate_in_a_sharded_job(site: Site) -> None:
    start_rank()
    model = distribute(network(), "fsdp")
    join_for_epochs(site, model)

    def own_shard() -> Tensor:
        return torch.cat([each.to_local().flatten() for each in model.state_dict().values()])

    for _ in range(EPOCHS):
        train_on(site, site.swarm.epoch(loader_of(site)))
        shared = own_shard()
        with torch.no_grad():
            model(INPUTS)  # This leaves the parameters unsharded.
        next(iter(site.swarm.epoch([None])))
        assert not torch.equal(own_shard(), shared)
    site.swarm.close()
    finish_rank()


@real_nodes
def test_a_sharded_job_returns_to_its_local_weights_after_a_validation(
    ann: Site, bob: Site
) -> None:
    def script() -> None:
        train_epochs(ann, network(), swaps=False)
        ann.swarm.close()

    run_job(validate_in_a_sharded_job, bob, beside=script)


# What can't be right


def test_a_value_that_is_not_finite_is_left_out_and_its_author_is_named(
    ann: Site, bob: Site, capsys: Captured
) -> None:
    meet({ann: 10, bob: 10})
    capsys.readouterr()
    results = at_once(
        lambda: ann.swarm.mean({"auc": math.nan, "loss": 1.0}),
        lambda: bob.swarm.mean({"auc": 0.75, "loss": 2.0}),
    )
    assert results == [{"auc": 0.75, "loss": 1.5}] * 2
    warnings = [line for line in capsys.readouterr().err.splitlines() if "NaN" in line]
    assert ["ann" in line and "bob" not in line for line in warnings] == [True, True]
    at_once(ann.swarm.close, bob.swarm.close)


def test_a_schedule_free_optimizer_is_refused_at_its_first_step(ann: Site) -> None:
    ann.join()
    optimizer = torch.optim.SGD([{"params": ann.swarm.model.parameters(), "train_mode": True}])
    with raises(ErrorCode.UNSUPPORTED_MODEL, "optimizer"), ann.swarm:
        optimizer.step()


def test_a_wrapped_schedule_free_optimizer_is_refused_at_its_second_step(ann: Site) -> None:
    ann.join()
    optimizer = ann.make_optimizer()
    take_step(ann.swarm, optimizer, ann.batch_loss())
    optimizer.param_groups[0] |= {"k": 1, "lr_max": 0.1, "weight_sum": 0.01}
    with raises(ErrorCode.UNSUPPORTED_MODEL, "optimizer"), ann.swarm:
        take_step(ann.swarm, optimizer, ann.batch_loss())


def test_an_average_of_local_weights_is_refused(ann: Site, bob: Site) -> None:
    def script(site: Site) -> None:
        site.join(200, min_members=2)
        average = AveragedModel(site.swarm.model)
        with raises(ErrorCode.UNSUPPORTED_MODEL, "AveragedModel"), site.swarm:
            for _ in range(40):
                site.train(1)
                average.update_parameters(site.swarm.model)

    at_once(partial(script, ann), partial(script, bob))


class Normalization(nn.Module):
    """Keeps its statistics in frozen parameters, as Keras does."""

    def __init__(self) -> None:
        super().__init__()
        self.moving_mean = nn.Parameter(torch.zeros(4), requires_grad=False)
        self.moving_variance = nn.Parameter(torch.ones(4), requires_grad=False)

    def forward(self, inputs: Tensor) -> Tensor:
        statistics = (self.moving_mean, self.moving_variance)
        return nn.functional.batch_norm(inputs, *statistics, training=self.training)


def test_frozen_parameters_that_change_are_pooled(ann: Site, bob: Site, capsys: Captured) -> None:
    def script(site: Site) -> str:
        model = nn.Sequential(Normalization(), nn.Linear(4, 2))
        join_for_epochs(site, model)
        with site.swarm as swarm:
            for _ in range(EPOCHS):
                train_on(site, swarm.epoch(loader_of(site)))
        return digest_of(model)

    first, second = at_once(partial(script, ann), partial(script, bob))
    assert first == second
    one_outcome(ann, bob)
    assert "moving_variance" not in capsys.readouterr().err


def counted(site: Site, epoch: Iterable[Any]) -> Iterable[Any]:
    """Take as many batches as the loader has, as Ignite does."""
    batches = iter(epoch)
    return (next(batches) for _ in range(len(loader_of(site))))


def twice(batches: Iterable[Any]) -> Iterable[Any]:
    return (batch for batch in batches for _ in range(2))


@pytest.mark.parametrize("is_counted", [True, False], ids=["counted", "exhausted"])
@pytest.mark.parametrize("steps_per_batch", [1, 2])
def test_an_epoch_ends_with_its_last_step(
    ann: Site, bob: Site, is_counted: bool, steps_per_batch: int, capsys: Captured
) -> None:
    def script(site: Site) -> list[str]:
        site.join(EPOCHS * steps_per_batch * len(loader_of(site)), min_members=2)
        digests = []
        with site.swarm as swarm:
            for _ in range(EPOCHS):
                epoch = iter(swarm.epoch(loader_of(site)))
                batches = counted(site, epoch) if is_counted else epoch
                train_on(site, twice(batches) if steps_per_batch == 2 else batches)
                digests.append(digest_of(swarm.model))
                next(epoch, None)  # Ignite finds the end when its next epoch begins.
        return digests

    first, second = at_once(partial(script, ann), partial(script, bob))
    assert first == second
    assert "local weights" not in capsys.readouterr().err


def read_ahead(batches):
    iterator = iter(batches)
    current = next(iterator)
    for following in iterator:
        yield current
        current = following
    yield current


DRIVERS = {
    "zip, second": lambda epoch, loader: (b for _, b in zip(loader, epoch(loader), strict=False)),
    "zip, first": lambda epoch, loader: (b for b, _ in zip(epoch(loader), loader, strict=False)),
    "zip, no length": lambda epoch, loader: (
        b for _, b in zip(loader, epoch(iter(list(loader))), strict=False)
    ),
    "enumerate": lambda epoch, loader: (b for _, b in enumerate(epoch(loader))),
    "islice": lambda epoch, loader: islice(epoch(loader), len(loader)),
    "islice, shorter": lambda epoch, loader: islice(epoch([*loader, *loader]), len(loader)),
    "tqdm": lambda epoch, loader: pytest.importorskip("tqdm").tqdm(
        epoch(loader), file=io.StringIO()
    ),
    "prefetcher": lambda epoch, loader: epoch(read_ahead(loader)),
}


@pytest.mark.parametrize("driver", DRIVERS)
def test_all_members_save_the_same_however_the_epoch_is_driven(ann, bob, driver, capsys):
    def script(site):
        join_for_epochs(site)
        digests = []
        with site.swarm as swarm:
            for _ in range(EPOCHS):
                train_on(site, DRIVERS[driver](swarm.epoch, loader_of(site)))
                digests.append(digest_of(swarm.model))
        return digests

    first, second = at_once(partial(script, ann), partial(script, bob))
    assert first == second
    assert len(set(first)) == EPOCHS
    assert "local weights" not in capsys.readouterr().err


def test_weights_that_a_script_loads_after_a_break_are_what_it_saves(ann, bob):
    def script(site):
        join_for_epochs(site)
        with site.swarm as swarm:
            best = copy.deepcopy(swarm.model)
            train_on(site, islice(swarm.epoch(loader_of(site)), 5))
            swarm.model.load_state_dict(best.state_dict())
            assert digest_of(swarm.model) == digest_of(best)

    at_once(partial(script, ann), partial(script, bob))


def test_a_prefetcher_around_the_epoch_is_refused(ann):
    ann.join(math.inf)
    with raises(ErrorCode.MISPLACED_CALL, "step"), ann.swarm as swarm:
        train_on(ann, read_ahead(swarm.epoch(loader_of(ann))))


def test_an_exception_in_an_epoch_waits_for_nobody(ann, bob):
    meet({ann: 1000, bob: 1000})

    def fail_after_two(batches):
        yield from islice(batches, 2)
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt), ann.swarm:
        train_on(ann, fail_after_two(ann.swarm.epoch(loader_of(ann))))
    bob.swarm.suspend()


@pytest.mark.parametrize("period", [1, 4])
def test_a_loop_may_call_its_optimizer_after_the_swarm(ann: Site, bob: Site, period: int) -> None:
    def script(site: Site) -> str:
        join_for_epochs(site)
        model = site.swarm.model
        optimizer = site.make_optimizer()
        loader = loader_of(site)
        for index, (inputs, labels) in enumerate(site.swarm.epoch(loader), 1):
            cross_entropy(model(inputs), labels).backward()
            site.swarm.step()
            if index % period == 0 or index == len(loader):
                optimizer.step()
                optimizer.zero_grad()
        return digest_of(model)

    assert len(set(at_once(partial(script, ann), partial(script, bob)))) == 1


def test_a_mean_in_the_last_batch_is_matched(ann: Site, bob: Site) -> None:
    def script(site: Site) -> list[float]:
        loader = loader_of(ann)
        site.join(2 * len(loader), min_members=2)
        means = []
        with site.swarm as swarm:
            for batches in (islice(loader, len(loader)), loader):
                for batch in swarm.epoch(batches):
                    train_on(site, [batch])
                    if swarm.steps % len(loader) == 0:
                        means.append(swarm.mean(1.0 if site is ann else 3.0))
        return means

    assert list(at_once(partial(script, ann), partial(script, bob))) == [[2.0, 2.0]] * 2


def test_a_loop_whose_epoch_cannot_end_is_warned(ann: Site, capsys: Captured) -> None:
    loader = loader_of(ann)
    swarm = ann.join(math.inf)
    batches = iter(swarm.epoch(loader))
    train_on(ann, (next(batches) for _ in range(len(loader) - 1)))
    next(batches)  # Its gradient is only accumulated.
    swarm.model.state_dict()
    assert "has not asked for a batch after the last" in capsys.readouterr().err


def test_the_last_batch_may_have_more_steps_than_any_before(ann: Site, bob: Site) -> None:
    def script(site: Site) -> list[str]:
        loader = loader_of(ann)
        length = len(loader)
        site.join(EPOCHS * (length + 1), min_members=2)
        digests = []
        with site.swarm as swarm:
            for _ in range(EPOCHS):
                for index, batch in enumerate(swarm.epoch(loader), 1):
                    train_on(site, [batch] * (2 if index == length else 1))
                digests.append(digest_of(swarm.model))
        return digests

    first, second = at_once(partial(script, ann), partial(script, bob))
    assert first == second
