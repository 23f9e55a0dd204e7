"""`p2pnode predict` for images."""

from __future__ import annotations

import csv
import io
from pathlib import Path

from p2pnode.cli.recipes.predict_table import format_cell, show_predictions
from p2pnode.cli.render import Screen
from p2pnode.recipes.images.prediction import ImagePredictions, predict_images


def classify_images(directory: Path, inputs: list[str], screen: Screen) -> None:
    """Print each image's prediction as CSV, and warnings and metrics to stderr.

    Raises:
        ConfigError: An input is not a usable image or directory, or the model can't be loaded.
    """
    result = predict_images(directory, *inputs)
    show_predictions(
        screen,
        result,
        fields={"files": list(map(str, result.files))},
        to_csv=lambda: _to_csv(result),
        labeled_noun="images whose directory names a class",
    )


def _to_csv(result: ImagePredictions) -> str:
    text = io.StringIO()
    writer = csv.writer(text, lineterminator="\n")
    writer.writerow(["file", "prediction", *(f"probability {name}" for name in result.classes)])
    rows = zip(result.files, result.predictions, result.probabilities, strict=True)
    for path, prediction, probabilities in rows:
        cells = [f"{probability:.4f}" for probability in probabilities]
        writer.writerow([format_cell(str(path)), format_cell(prediction), *cells])
    return text.getvalue().removesuffix("\n")
