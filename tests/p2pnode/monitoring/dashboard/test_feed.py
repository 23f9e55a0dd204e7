"""What pages are told: all once, then the news, in bounded memory however slowly somebody reads."""

from __future__ import annotations

import json
from typing import Any

from p2pnode.monitoring.dashboard.server import ROWS_MAX, Feed


def read(feed: Feed, place: int) -> tuple[int, dict[str, Any]]:
    place, text = feed.since(place)
    return place, json.loads(text) if text else {}


def test_a_reader_gets_all_then_what_is_new() -> None:
    feed = Feed({"kind": "nodes"})
    feed.add([{"n": 1}])
    feed.show({"at": 1})
    place, first = read(feed, 0)
    assert first == {"about": {"kind": "nodes"}, "scenes": [{"at": 1}], "rows": [{"n": 1}]}
    assert read(feed, place) == (place, {})
    feed.show({"at": 1})
    assert read(feed, place) == (place, {}), "the same picture is no news"
    feed.add([{"n": 2, "unknown": None}])
    assert read(feed, place)[1] == {"scenes": [], "rows": [{"n": 2}]}


def test_a_new_reader_of_an_empty_feed_hears_what_it_is_about_once() -> None:
    place, first = read(Feed({"kind": "nodes"}), 0)
    assert first["about"]
    assert read(Feed({"kind": "nodes"}), place)[1].get("about") is None


def test_who_reads_slowly_misses_pictures() -> None:
    feed = Feed({})
    film = Feed({}, scenes_max=3)
    place = read(feed, 0)[0]
    for at in range(100):
        feed.show({"at": at})
        film.show({"at": at})
    assert read(feed, place)[1]["scenes"] == [{"at": 99}]
    assert read(film, 0)[1]["scenes"] == [{"at": 97}, {"at": 98}, {"at": 99}]


def test_history_is_thinned_from_its_old_end() -> None:
    feed = Feed({})
    feed.add({"n": number} for number in range(10 * ROWS_MAX))
    kept = [row["n"] for row in read(feed, 0)[1]["rows"]]
    assert len(kept) <= ROWS_MAX
    assert kept == sorted(kept)
    assert kept[0] == 0, "a curve keeps its begin"
    assert kept[-1000:] == list(range(10 * ROWS_MAX - 1000, 10 * ROWS_MAX))
