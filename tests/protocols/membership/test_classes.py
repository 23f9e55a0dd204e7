"""Nodes that number their classes differently refuse each other, and both report the reason."""

import pytest

from p2pnode.protocols.api import effects as fx
from p2pnode.protocols.api.settings import swarm_digest
from p2pnode.protocols.encoding.classes import class_hashes, has_others, moved_class
from p2pnode.protocols.wire.messages import CLASSES_BYTES_MAX, Hello
from tests.support.core import SCHEMA, SWARM, Bench

FRUIT = ("apple", "pear", "plum")


def greeted(ours: tuple[str, ...], theirs: tuple[str, ...]) -> list[fx.Effect]:
    bench = Bench(classes=ours)
    bench.up(1)
    return bench.say(1, Hello(swarm_digest(SWARM), SCHEMA, (), class_hashes(theirs)))


def reports(effects: list[fx.Effect]) -> list[fx.Report]:
    return [effect for effect in effects if isinstance(effect, fx.Report)]


def test_reordered_classes_are_refused_on_both_sides() -> None:
    effects = greeted(FRUIT, ("apple", "cherry", "pear"))
    [report] = reports(effects)
    assert report.kind is fx.ReportKind.REFUSED
    assert "'pear' is 1 here and 2 there" in report.text
    assert any(isinstance(effect, fx.Hangup) for effect in effects)


@pytest.mark.parametrize("theirs", [(), FRUIT])
def test_equal_or_unknown_class_names_are_accepted(theirs: tuple[str, ...]) -> None:
    assert not reports(greeted(FRUIT, theirs))
    assert not reports(greeted(theirs, FRUIT))


def test_different_class_names_are_reported() -> None:
    [report] = reports(greeted(FRUIT, ("apple", "pear", "prune")))
    assert report.kind is fx.ReportKind.OTHER_CLASSES


def test_a_name_may_stand_for_several_classes() -> None:
    """ImageNet has two classes called 'crane'."""
    birds = ("crane", "heron", "crane", "lorry")
    assert not reports(greeted(birds, birds))
    assert reports(greeted(birds, ("heron", "crane", "crane", "lorry")))


def test_large_class_lists_are_partly_compared() -> None:
    many = tuple(map(str, range(21_843)))
    assert len(class_hashes(many)) <= CLASSES_BYTES_MAX
    assert moved_class(many, class_hashes(many)) is None
    assert moved_class(many, class_hashes(many[::-1])) is not None
    assert moved_class(many, class_hashes(FRUIT)) is None
    assert has_others(many, class_hashes(FRUIT))
