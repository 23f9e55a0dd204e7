"""Read a CSV file, a Parquet file, a workbook or a data frame as a `Table`."""

import re
from collections.abc import Collection, Iterable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pandas as pd

from p2pnode.errors import ConfigError, ErrorCode, first_line
from p2pnode.recipes.readings import NUMBER
from p2pnode.recipes.sheets import Sheet, find_header, invalid_table, split_csv, split_workbook
from p2pnode.recipes.table import Table

SPECTRUM_COLUMNS_MIN = 10  # Fewer values in a row of data can be in order by chance.

_AMBIGUOUS = re.compile("[0-9][.,][0-9]{3}(?![0-9])")
_OTHER_FORMATS = {
    b"\xd0\xcf\x11\xe0": "an old or encrypted Excel workbook",
    b"\x1f\x8b": "compressed with gzip",
}


def read_table(path: Path, names: Collection[str] = (), *, sheet: str | None = None) -> Table:
    """Read a file, whose content shows its format.

    Args:
        path: The file.
        names: Columns that it should have. They show where the header is.
        sheet: The title of a workbook's sheet.

    Raises:
        ConfigError: The file is unreadable, malformed or without rows.
    """
    name = path.name
    try:
        content = path.read_bytes()
    except OSError as error:
        raise ConfigError(
            f"cannot read {path}: {error.strerror}",
            "name a CSV, Parquet or .xlsx file",
            code=ErrorCode.UNREADABLE_FILE,
            subject=str(path),
        ) from None
    for signature, format_name in _OTHER_FORMATS.items():
        if content.startswith(signature):
            hint = "save the table as CSV, Parquet or .xlsx"
            raise invalid_table(name, f"{name} is {format_name}", hint)
    if content.startswith(b"PK\x03\x04"):
        return _read_sheet(split_workbook(content, name, names, sheet), name, names)
    if sheet is not None:
        raise invalid_table(name, f"{name} is no workbook", "omit --sheet")
    if content.startswith(b"PAR1\x15") or path.suffix.lower() in (".parquet", ".pq"):
        return _read_parquet(content, name)
    return _read_sheet(split_csv(content, name, names), name, names)


def read_frame(frame: Any) -> Table:
    """Convert a pandas data frame. Raises ConfigError."""
    name = "the data frame"
    try:
        values = pd.DataFrame(frame)
        cells = values.astype("string").fillna("")
    except ValueError as error:
        message = f"{name} can't be read ({first_line(error)})"
        raise invalid_table(name, message, "pass columns of numbers, dates or text") from None
    cells.columns = range(cells.shape[1])
    cells.index = range(1, len(cells) + 1)
    table = Table(name=name, cells=_clean(cells, list(map(str, values.columns)), name))
    texts = [() if pd.api.types.is_numeric_dtype(each) else each for _, each in values.items()]
    return _with_types(table, texts)


def _with_types(table: Table, stored: Iterable[Iterable[object]]) -> Table:
    """`stored` has at least the text cells of each column."""
    typed = (
        column
        for column, values in zip(table.columns, stored, strict=True)
        if not any(isinstance(value, str) and _AMBIGUOUS.search(value) for value in values)
    )
    return replace(table, typed=frozenset(typed))


def _read_parquet(content: bytes, name: str) -> Table:
    import pyarrow as pa
    import pyarrow.parquet as pq

    try:
        source = pq.ParquetFile(pa.BufferReader(content)).read()
    except (pa.ArrowException, OSError) as error:
        message = f"{name} is not a valid Parquet file ({first_line(error)})"
        raise invalid_table(name, message, "export it again") from None
    header = []
    columns = []
    texts = []
    notices = []
    for column, values in zip(source.column_names, source.columns, strict=True):
        try:
            columns.append(values.cast(pa.string()).fill_null("").to_pandas().array)
        except pa.ArrowException:
            notices.append(f"left out column {column!r}: its type {values.type} is not supported")
            continue
        header.append(column)
        is_number = pa.types.is_floating(values.type) or pa.types.is_decimal(values.type)
        texts.append(() if is_number else columns[-1].unique())
    cells = pd.DataFrame(dict(enumerate(columns)), index=range(1, source.num_rows + 1))
    return _with_types(Table(name=name, cells=_clean(cells, header, name), notices=notices), texts)


def _read_sheet(sheet: Sheet, name: str, names: Collection[str]) -> Table:
    if not sheet.rows:
        raise invalid_table(name, f"{name} is empty; expected column names and then the rows")
    *_, header_line = find_header(sheet.rows.items(), names)
    header = sheet.rows[header_line]
    rows = {line: row for line, row in sheet.rows.items() if line > header_line}
    if _looks_like_data(header):
        raise invalid_table(
            name,
            f"{name}, line {header_line}: expected column names, found numbers",
            "add a first line that names the columns",
        )
    for line, row in rows.items():
        if len(row) < len(header) or any(row[len(header) :]):
            remedy = "add the missing cells, which may be empty"
            if len(row) > len(header):
                remedy = f"put values that contain {sheet.delimiter!r} in double quotes"
            raise invalid_table(
                name,
                f"{name}, line {line}: found {len(row)} cells, but the header in line "
                f"{header_line} has {len(header)}",
                remedy,
            )
    cells = pd.DataFrame(list(rows.values()), index=list(rows), dtype=object)
    notices = sheet.notices
    if len(rows) + 1 < len(sheet.rows):
        notices = [*notices, f"{name}: skipped the title above line {header_line}"]
    table = Table(
        name=name, cells=_clean(cells, header, name), delimiter=sheet.delimiter, notices=notices
    )
    if (texts := sheet.texts) is None:
        return table
    return _with_types(table, (texts.get(position, ()) for position in range(len(header))))


def _looks_like_data(header: list[str]) -> bool:
    values = [float(cell) for cell in header if re.fullmatch(r"[0-9]+(\.[0-9]+)?", cell)]
    count = sum(bool(re.fullmatch(NUMBER, cell)) for cell in header)
    # Names such as 0, 1, 2, years or the wavelengths of a spectrum are accepted.
    ordered = sorted(set(values))
    is_numbering = sum(map(str.isdecimal, header)) == count > 2 and values == ordered
    is_spectrum = len(values) == count >= SPECTRUM_COLUMNS_MIN and ordered in (values, values[::-1])
    is_series = is_numbering or is_spectrum
    return 2 * count > len(header) and not is_series


def _clean(cells: Any, header: list[str], name: str) -> Any:
    if cells.empty:
        raise invalid_table(name, f"{name} has no rows; expected one row for each example")
    columns = {}
    seen = set()
    for position, written in enumerate(header):
        # pandas gives this name to a column without one, which is usually its own index.
        column = " ".join(written.split()) or f"Unnamed: {position}"
        if column.lower() in seen:
            message = f"{name} has two columns named {column!r}"
            raise invalid_table(name, message, "rename or remove one")
        seen.add(column.lower())
        columns[column] = cells[position].astype("string[pyarrow]").str.strip()
    return pd.DataFrame(columns)
