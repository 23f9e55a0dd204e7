"""Which dated models stay."""

from collections.abc import Iterable
from pathlib import Path

from p2pnode.storage.dated_models import HORIZON_S, MODELS_MAX, DatedModel, Occasion, thin_out

HOUR_S = 3600


def kept_times(saves: Iterable[tuple[int, Occasion]], bytes_max: int = 1000) -> list[float]:
    models: list[DatedModel] = []
    for number, (at, occasion) in enumerate(saves):
        models.append(
            DatedModel(
                number=number, path=Path(), saved_at=at, occasion=occasion, size=10, test_loss=""
            )
        )
        for model in thin_out(models, bytes_max):
            models.remove(model)
    return [model.saved_at for model in models]


def test_models_cover_hours_and_days() -> None:
    times = kept_times((at, Occasion.PERIODIC) for at in range(0, 5 * HORIZON_S, 300))
    ages = [times[-1] - at for at in times]
    assert len(ages) == MODELS_MAX
    assert HORIZON_S <= ages[0] < 4 * HORIZON_S
    assert any(HOUR_S < age < 24 * HOUR_S for age in ages)
    assert any(0 < age < HOUR_S for age in ages)


def test_model_from_before_a_burst_of_adoptions_stays() -> None:
    periodic = [(at, Occasion.PERIODIC) for at in range(0, HOUR_S, 300)]
    burst = [(HOUR_S + 8 * index, Occasion.LOSS) for index in range(36)]
    assert {HOUR_S - 300, HOUR_S} & set(kept_times(periodic + burst))


def test_model_from_before_the_latest_departure_stays_within_the_limit() -> None:
    later = [(at, Occasion.PERIODIC) for at in range(300, 10 * HOUR_S, 300)]
    assert 1 in kept_times([(0, Occasion.PERIODIC), (1, Occasion.DEPARTURE), *later])
    assert not kept_times([(0, Occasion.DEPARTURE)], bytes_max=5)


def test_only_the_model_from_before_a_lossy_adoption_may_exceed_the_limit() -> None:
    saves = [(at, Occasion.LOSS if at == 3 else Occasion.PERIODIC) for at in range(20)]
    assert kept_times(saves, bytes_max=10) == [3, 19]
    assert kept_times(saves, bytes_max=5) == [3]
    assert kept_times(saves[4:], bytes_max=5) == []
