"""The first members' statistics are added up before `join`, and never change in that run."""

import math
from concurrent.futures import Future
from pathlib import Path
from typing import Any

import pytest
from torch import nn

import p2pnode
from p2pnode import ErrorCode, SharedStatistics, SwarmStatistics
from p2pnode.metadata.source import MetadataSource
from p2pnode.protocols.encoding.metadata import Metadata
from p2pnode.protocols.records.statistics import NamedSum, Statistics
from tests.support.errors import raises
from tests.support.sites import ALONE
from tests.support.threads import in_thread
from tests.support.waiting import wait_for

TIMEOUT_S = 120.0


class AbortError(Exception):
    """Simulates Ctrl-C."""


def not_called(metadata: dict[str, Any]) -> Any:
    raise AssertionError("this member must not compute statistics")


@pytest.mark.long
def test_all_members_get_the_totals_of_the_first_members(tmp_path: Path) -> None:
    invitations: list[str] = []
    guests: list[Future[SharedStatistics]] = []

    def member(name: str, values: Any, **options: Any) -> SharedStatistics:
        config = {**ALONE, "name": name}
        return p2pnode.shared_statistics(values, data_dir=tmp_path / name, config=config, **options)

    def guests_values(metadata: dict[str, Any]) -> Any:
        return {metadata["column"]: [1, 2], "rare": 1, "dogs": 6}, 7, {"rare": 1}

    def invite_guest(answer: dict[str, Any]) -> None:
        invitations.append(answer["invitation"])
        with raises(ErrorCode.METADATA_UNAVAILABLE):
            p2pnode.swarm_metadata(invitation=invitations[0], data_dir=tmp_path / "other")
        guests.append(in_thread(lambda: member("b", guests_values, invitation=invitations[0])))

    def interrupt(statistics: SwarmStatistics) -> bool:
        if guests[0].done():
            guests[0].result()
        if "b" in statistics.members:
            raise AbortError
        return False

    own = {"age": [10, 20.1], "cats": 5}
    options: dict[str, Any] = {"count": 10, "metadata": {"column": "age"}}
    with pytest.raises(AbortError):
        member("a", own, on_invitation=invite_guest, should_start=interrupt, **options)
    # The guest keeps waiting, and offers its statistics to the restarted creator.
    shared = member(
        "a", own, members=2, finalize=lambda statistics: {"rows": statistics.count}, **options
    )
    totals = {name: total.tolist() for name, total in shared.totals.items()}
    assert totals == {"age": [11, 22.1], "cats": 5, "dogs": 6}
    assert (shared.count, shared.members, shared.metadata["rows"]) == (17, 2, 17)

    def join(name: str, invitation: str | None = None) -> p2pnode.Swarm:
        return p2pnode.join(
            nn.Linear(2, 3),
            steps=math.inf,
            invitation=invitation,
            data_dir=tmp_path / name,
            config=ALONE,
            metadata=shared.metadata,
        )

    with join("a") as creator:
        assert guests[0].result(TIMEOUT_S).metadata == shared.metadata
        assert member("late", not_called, invitation=invitations[0]).metadata == shared.metadata
        with join("b", invitations[0]) as guest:
            wait_for(lambda: guest.status().peers, "a link between the training nodes")
            guest.suspend()
        creator.suspend()
    assert member("a", not_called).metadata == shared.metadata
    assert member("b", not_called).metadata == shared.metadata
    assert member("b", not_called, invitation=invitations[0]).metadata == shared.metadata


@pytest.mark.usefixtures("lab")
@pytest.mark.long
def test_each_run_has_the_totals_of_its_own_data(tmp_path: Path) -> None:
    offers: list[dict[str, Any]] = []

    def script(name: str, ages: list[int], **options: Any) -> list[tuple[float, bytes]]:
        options |= {"data_dir": tmp_path / name, "config": {**ALONE, "name": name}}
        results = []
        for age in ages:
            shared = p2pnode.shared_statistics(
                {"age": age}, count=10, members=2, on_invitation=offers.append, **options
            )
            model = nn.Linear(2, 3)
            with p2pnode.join(
                model, steps=math.inf, metadata=shared.metadata, min_members=2, **options
            ) as swarm:
                results.append((shared.totals["age"].item(), swarm.run.id))
        return results

    creator = in_thread(lambda: script("a", [100, 200]))
    wait_for(lambda: offers, "the invitation")
    guest = in_thread(lambda: script("b", [10, 20], invitation=offers[0]["invitation"]))
    results = guest.result(2 * TIMEOUT_S)
    assert creator.result(TIMEOUT_S) == results
    assert [total for total, _ in results] == [110, 220]


@pytest.mark.usefixtures("lab")
@pytest.mark.realtime
def test_a_creator_with_a_privacy_budget_adds_nothing(tmp_path: Path) -> None:
    config = {**ALONE, "private": {"epsilon": 8}}
    shared = p2pnode.shared_statistics(
        {"age": 500}, count=10, data_dir=tmp_path / "a", config=config, members=1
    )
    assert (shared.totals, shared.count, shared.members) == ({}, 0, 1)


@pytest.mark.parametrize("members", [None, 0, 2.5])
def test_a_creator_must_know_when_to_start(tmp_path: Path, members: Any) -> None:
    with raises(ErrorCode.INVALID_VALUE):
        p2pnode.shared_statistics({"age": 500}, count=10, data_dir=tmp_path, members=members)


@pytest.mark.parametrize(
    "statistics",
    [
        "text",
        {"members": 1, "count": -1, "totals": []},
        {"members": 1, "count": 9, "totals": [7]},
        {
            "members": 1,
            "count": 9,
            "totals": [Statistics(0, "", (NamedSum.of("age", (), [float("inf")]),)).encode()],
        },
    ],
)
def test_invalid_totals_are_refused(
    tmp_path: Path, statistics: object, monkeypatch: pytest.MonkeyPatch
) -> None:
    forged = Metadata.of({"shared_statistics": statistics})
    monkeypatch.setattr(MetadataSource, "find", lambda self, wait_s: forged)
    with raises(ErrorCode.METADATA_MISMATCH):
        p2pnode.shared_statistics(not_called, data_dir=tmp_path)
