"""Find and decode image files. A file that is skipped or can't be decoded is always reported."""

from __future__ import annotations

import os
from pathlib import Path
from typing import NoReturn

import numpy as np
from numpy.typing import NDArray
from PIL import Image, ImageOps, UnidentifiedImageError

from p2pnode.errors import ConfigError, ErrorCode, first_line

FORMATS = ("JPEG", "PNG", "WEBP", "BMP", "TIFF", "GIF")
SUFFIXES = (".jpg", ".jpeg", ".jfif", ".png", ".webp", ".bmp", ".tif", ".tiff", ".gif")
HIDDEN_PREFIXES = (".", "__MACOSX", "@eaDir")  # A Synology NAS keeps thumbnails in @eaDir.


def find_images(directory: Path, notices: list[str]) -> list[Path]:
    """Return the images below `directory` in sorted order, and add a notice about other files.

    Hidden files and directories are skipped. Symbolic links are followed.

    Raises:
        ConfigError: The directory can't be read, or has no images.
    """
    files: list[Path] = []
    visited = set()
    for parent, children, names in os.walk(directory, onerror=_fail_to_read, followlinks=True):
        visited.add(Path(parent).resolve())
        children[:] = [
            name
            for name in sorted(children)
            if not name.startswith(HIDDEN_PREFIXES) and Path(parent, name).resolve() not in visited
        ]
        files += [Path(parent, name) for name in names if not name.startswith(HIDDEN_PREFIXES)]
    images = sorted(path for path in files if path.suffix.lower() in SUFFIXES)
    others = sorted(set(files) - set(images))
    if not images:
        found = f"only files such as {others[0].name!r}" if others else "no files"
        raise invalid_images(directory, f"expected images ({', '.join(FORMATS)}), found {found}")
    if others:
        notices.append(
            f"left out {len(others):,} of {len(files):,} files, whose format is not one of "
            f"{', '.join(FORMATS)} (first: {others[0]})"
        )
    return images


def read_image(path: Path) -> NDArray[np.uint8]:
    """Return an upright RGB image of shape (height, width, 3).

    Grayscale images with more than 8 bits, such as X-rays, are scaled to their own range.

    Raises:
        ConfigError: The file is missing or damaged.
    """
    try:
        with Image.open(path, formats=FORMATS) as file:
            image = ImageOps.exif_transpose(file)
        if image.mode.startswith(("I", "F")):  # Pillow would clip these at 255.
            values = np.asarray_chkfinite(image, dtype=np.float64)
            scaled = 255 * (values - values.min()) / (np.ptp(values) or 1.0)
            image = Image.fromarray(scaled.round().astype(np.uint8))
        if image.has_transparency_data:
            background = Image.new("RGBA", image.size, "white")
            image = Image.alpha_composite(background, image.convert("RGBA"))
        return np.array(image.convert("RGB"))
    except UnidentifiedImageError:
        reason = f"it is damaged, or not one of {', '.join(FORMATS)}"
    except Exception as error:  # Pillow's decoders raise errors of many types.
        reason = first_line(error)
    raise invalid_images(path, f"cannot read this image ({reason}); replace or remove it")


def invalid_images(path: Path, problem: str) -> ConfigError:
    """Return the error for an unusable file or directory."""
    return ConfigError(f"{path}: {problem}", code=ErrorCode.INVALID_IMAGES, subject=str(path))


def _fail_to_read(error: OSError) -> NoReturn:
    raise invalid_images(Path(error.filename), f"cannot read this directory ({error.strerror})")
