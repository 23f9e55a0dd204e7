"""A member whose labels are in another order is named, and drops its rounds if it is outvoted."""

import copy
import time
import warnings
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.nn.functional import cross_entropy, mse_loss
from torch.utils.data import DataLoader, Subset, TensorDataset

from p2pnode import AlertCode, ErrorCode, NodeStatus
from p2pnode.monitoring.client import ask
from tests.support.errors import raises
from tests.support.sites import (
    INPUTS,
    LABELS,
    LOSS_MAX,
    PLAN,
    Captured,
    Site,
    at_once,
    meet,
    one_outcome,
    take_step,
)

pytestmark = pytest.mark.long


class Flipped(Site):
    is_repaired = False

    def batch_loss(self) -> Tensor:
        batch = torch.randint(len(INPUTS), (32,))
        labels = LABELS[batch] if self.is_repaired else 1 - LABELS[batch]
        return cross_entropy(self.swarm.model(INPUTS[batch]), labels)


def sites_in(directory: Path, *kinds: type[Site]) -> list[Any]:
    ann = Site(directory / "ann")
    names = ("bob", "cat", "dan")
    return [ann, *(kind(directory / name, ann) for kind, name in zip(kinds, names, strict=False))]


def train_all(sites: list[Site], steps: int) -> list[NodeStatus]:
    at_once(*(partial(site.train, steps) for site in sites))
    return [site.swarm.status() for site in sites]


def label_alerts(status: NodeStatus) -> list[str | None]:
    return [alert.subject for alert in status.alerts if alert.code is AlertCode.LABELS_DIFFER]


def test_an_outvoted_member_drops_its_rounds_until_it_is_repaired(
    tmp_path: Path, capfd: Captured
) -> None:
    sites = ann, _, _, dan = sites_in(tmp_path, Site, Site, Flipped)
    meet(dict.fromkeys(sites, PLAN))
    statuses = train_all(sites, PLAN // 2)
    assert [label_alerts(each) for each in statuses] == [[statuses[-1].peer_id]] * 4
    assert [each.strides.dropped_rounds > 0 for each in statuses] == [False, False, False, True]
    assert AlertCode.ROUNDS_DROPPED not in capfd.readouterr().err

    dan.is_repaired = True
    assert not any(map(label_alerts, train_all(sites, PLAN // 3)))
    assert not dan.swarm.status().strides.consecutive_drops
    at_once(*(site.finish for site in sites))
    one_outcome(*sites)
    assert ann.loss < LOSS_MAX


def test_a_person_can_accept_outvoted_labels(tmp_path: Path) -> None:
    sites = sites_in(tmp_path, Site, Flipped)
    meet(dict.fromkeys(sites, PLAN))
    assert train_all(sites, PLAN // 2)[-1].labels.drops_rounds
    ask(sites[-1].directory, {"do": "accept"})
    status = train_all(sites, PLAN // 4)[-1]
    assert label_alerts(status)
    assert not status.strides.consecutive_drops
    at_once(*(site.finish for site in sites))


def stop_at_the_conflict(site: Site) -> None:
    with raises(ErrorCode.SETUP_MISMATCH, "labels"), site.swarm:
        site.train(PLAN // 2)


def test_a_pair_with_conflicting_labels_stops(tmp_path: Path, capfd: Captured) -> None:
    sites = sites_in(tmp_path, Flipped)
    meet(dict.fromkeys(sites, PLAN))
    at_once(*(partial(stop_at_the_conflict, site) for site in sites))
    assert AlertCode.LABELS_DIFFER in capfd.readouterr().err


def test_an_outvoted_member_that_shares_gradients_stops(tmp_path: Path) -> None:
    ann, bob, cat = sites_in(tmp_path, Site, Flipped)
    options = {"share_gradients": True, "samples": len(INPUTS), "patience_s": 1, "min_members": 2}
    meet(dict.fromkeys((ann, bob, cat), PLAN), **options)
    at_once(ann.finish, bob.finish, partial(stop_at_the_conflict, cat))
    assert ann.loss < LOSS_MAX


class Regression(Site):
    def batch_loss(self) -> Tensor:
        return mse_loss(self.swarm.model(INPUTS), INPUTS[:, :2] ** 2 * INPUTS[:, 2:])


def test_nothing_is_sent_without_labels_or_with_the_check_off(tmp_path: Path) -> None:
    sites = ann, bob, cat = sites_in(tmp_path, Regression, Flipped)
    at_once(
        partial(ann.join, min_members=3),
        partial(bob.join, min_members=3),
        partial(cat.join, min_members=3, config={"sparse.check_labels": False}),
    )
    statuses = train_all(sites, PLAN // 2)
    assert [each.labels.sees_labels for each in statuses] == [True, False, None]
    assert not any(each.labels.compared for each in statuses)
    if hasattr(torch.jit, "script"):  # It is deprecated, and torch 2.16 lacks it.
        with warnings.catch_warnings(action="ignore"):
            for model in (ann.swarm.model, copy.deepcopy(ann.swarm.model)):
                assert torch.jit.script(model)(INPUTS).shape == (len(INPUTS), 2)
    at_once(*(site.finish for site in sites))
    assert not any(layer._forward_hooks for layer in ann.swarm.model.modules())


def test_a_script_whose_class_names_are_in_another_order_is_refused(tmp_path: Path) -> None:
    def script(site: Site, classes: list[str]) -> None:
        data: Any = TensorDataset(INPUTS, LABELS)
        data.classes = classes
        optimizer = site.make_optimizer()
        with site.swarm as swarm:
            for inputs, labels in swarm.epoch(DataLoader(Subset(data, range(PLAN)))):
                time.sleep(0.01)
                take_step(swarm, optimizer, cross_entropy(swarm.model(inputs), labels))

    def fail_and_return() -> None:
        with raises(ErrorCode.SETUP_MISMATCH):
            script(bob, ["dog"])  # It lacks a directory.
        assert not ann.swarm.status().contributors
        bob.join(min_members=2)
        script(bob, ["cat", "dog"])

    ann, bob = sites_in(tmp_path, Site)
    meet({ann: PLAN, bob: PLAN})
    at_once(partial(script, ann, ["cat", "dog"]), fail_and_return)
    one_outcome(ann, bob)
