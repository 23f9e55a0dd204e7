"""Write the made-up tables of docs/tutorials/table.md to the current directory.

A harvest is poor if the season is too cold or too hot. The northern farm has seen no hot season,
and the southern farm no cold season, so neither can learn the whole rule alone.
"""

import csv
import random
from pathlib import Path

BEST_TEMPERATURE = 20  # In degrees Celsius.
TOLERANCE_BY_SOIL = {"sand": 4, "clay": 5, "loam": 6}  # In degrees from the best temperature.


def write_fields(path: Path, *, rows: int, coldest: float, hottest: float) -> None:
    """Write one row for each field and season."""
    generator = random.Random(path.name)
    with path.open("w", newline="") as file:
        writer = csv.writer(file)
        writer.writerow(["temperature", "rain_mm", "soil", "harvest"])
        for _ in range(rows):
            temperature = generator.uniform(coldest, hottest)
            rain_mm = generator.randrange(300, 700)
            soil = generator.choice(list(TOLERANCE_BY_SOIL))
            stress = abs(temperature - BEST_TEMPERATURE) + generator.gauss(0, 0.5)
            harvest = "good" if stress < TOLERANCE_BY_SOIL[soil] else "poor"
            writer.writerow([f"{temperature:.1f}", rain_mm, soil, harvest])
    print(f"wrote {path}: {rows} rows")


if __name__ == "__main__":
    write_fields(Path("north.csv"), rows=400, coldest=10, hottest=22)
    write_fields(Path("south.csv"), rows=400, coldest=18, hottest=30)
    write_fields(Path("next-year.csv"), rows=200, coldest=10, hottest=30)
