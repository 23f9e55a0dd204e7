"""A table that has one sensible reading gives the result of a clean one. Any other is refused."""

import csv
import io
import random
from dataclasses import replace
from datetime import date, timedelta
from types import SimpleNamespace

import numpy as np
import pytest
import torch

pytest.importorskip("openpyxl")
pytest.importorskip("lightgbm")

import openpyxl
import pandas
from pyarrow import array, compute

from p2pnode import ConfigError, predict_table
from p2pnode.cli.recipes.predict import _to_csv
from p2pnode.errors import ErrorCode
from p2pnode.recipes.columns import parse_column
from p2pnode.recipes.files import read_frame, read_table
from p2pnode.recipes.notation import Notation
from p2pnode.recipes.spellings import index_of, patterns
from p2pnode.recipes.total_rows import find_total_rows
from tests.p2pnode.recipes.sites import agree, patients, tables, train, written
from tests.support.errors import raises

pytestmark = pytest.mark.slow  # CI installs the extra only after the default suite.

AMBIGUOUS = ErrorCode.AMBIGUOUS_TABLE
HEADER = ["shop", "rent", "share", "opened", "is open", "Größe", "sales"]
DATES = {
    "%Y-%m-%d": None,
    "%Y.%m.%d": None,
    "%d%b%Y": None,
    "%d.%m.%y": "day-first",
    "%d/%m/%Y": "day-first",
    "%d/%m/%y": "day-first",
    "%m/%d/%y": "month-first",
    "%y/%m/%d": "year-first",
}


def shops(rng):
    digits = rng.choice([0, 1, 3])
    days = rng.choice([12, 300])
    return [
        [
            f"Shop {number}",
            rng.randrange(500, 3000),
            round(rng.uniform(1, 9), digits),
            date(2025, 1, 1) + timedelta(rng.randrange(days)),
            rng.random() < 0.5,
            rng.choice(["groß", "klein; alt"]),
            rng.randrange(100, 9000),
        ]
        for number in range(40)
    ]


def with_total(rows, name="Total"):
    sums = [round(sum(row[at] for row in rows), 3) for at in (1, 2, 6)]
    return [*rows, [name, sums[0], sums[1], "", "", "", sums[2]]]


def write_csv(
    path,
    rows,
    *,
    delimiter=",",
    decimal="point",
    groups="",
    dates="%Y-%m-%d",
    truth=("false", "true"),
    encoding="utf-8",
):
    def text(value):
        if isinstance(value, bool):
            return truth[value]
        if isinstance(value, int | float):
            marks = {".": ".", ",": ","} if decimal == "point" else {".": ",", ",": "."}
            return f"{value:{groups}.10g}".translate(str.maketrans(marks))
        return f"{value:{dates}}" if isinstance(value, date) else value

    with path.open("w", encoding=encoding, newline="") as file:
        csv.writer(file, delimiter=delimiter).writerows([map(text, row) for row in rows])
    return path


def write_workbook(path, **sheets):
    workbook = openpyxl.Workbook()
    for title, rows in sheets.items():
        sheet = workbook.create_sheet(title)
        for row in rows:
            sheet.append(row)
    workbook.save(path)
    return path


def examples(description, path, schema, **options):
    notation = Notation.of(decimal=options.get("decimal"), date_order=options.get("date_order"))
    data = tables(None, notation=notation).read(path, schema)
    return [part for each in data.tensors(description) for part in (each.inputs, each.targets)]


@pytest.mark.parametrize("seed", range(24))
def test_one_table_written_in_any_way_is_read_alike_or_needs_an_option(seed, tmp_path):
    rng = random.Random(seed)
    rows = shops(rng)
    clean = write_csv(tmp_path / "clean.csv", [HEADER, *rows])
    description, (creator,) = agree(tables("sales"), clean)
    expected = examples(description, clean, creator.schema())

    title = rng.choice([[], [["Sales in 2025"], []], [["Shops"] + [""] * 6, [""] * 7]])
    rows = rng.choice([rows, with_total(rows), with_total(rows[:9], "Summe Nord") + rows[9:]])
    delimiter = rng.choice(",;\t|")
    style = {
        "delimiter": delimiter,
        "decimal": "point" if delimiter == "," else rng.choice(["point", "comma"]),
        "groups": rng.choice(["", ","]),
        "dates": rng.choice(list(DATES)),
        "truth": rng.choice([("FALSCH", "WAHR"), ("0", "1"), ("False", "True")]),
        "encoding": rng.choice(["utf-8", "utf-8-sig", "utf-16", "cp1252"]),
    }
    path = write_csv(tmp_path / "other.csv", [*title, HEADER, *rows], **style)
    if not seed % 6:
        path = write_workbook(
            tmp_path / "a.xlsx", notes=[["Read me"]], data=[*title, HEADER, *rows]
        )
    options = {"decimal": style["decimal"], "date_order": DATES[style["dates"]]}
    found = [examples(description, path, creator.schema(), **options)]
    try:
        found.append(examples(description, path, creator.schema()))
    except ConfigError as error:
        code = error.code
    else:
        code = None
    assert code in (None, AMBIGUOUS)
    assert all(all(map(torch.equal, each, expected, strict=True)) for each in found)


@pytest.mark.parametrize(
    "text", ["x;y\n950;a\n1.828;a", "x\ty\n950\ta\n1,828\ta", 'x,y\n5,1\n1.828,"1,2"']
)
def test_an_ambiguous_number_is_refused_with_both_readings(text, tmp_path):
    table = read_table(written(tmp_path, text))
    with raises(AMBIGUOUS, "--decimal") as caught:
        table.numbers("x")
    assert all(fact in str(caught.value) for fact in ("line 3", "1828", "1.828"))
    stated = (replace(table, given=Notation.of(decimal=mark, date_order=None)) for mark in ".,")
    assert {each.numbers("x")[1] for each in stated} == {1.828, 1828}


def test_stored_numbers_are_exact_but_text_beside_them_is_not(tmp_path):
    frame = pandas.DataFrame({"gravity": [1.015], "rent": ["1,828"]})
    frame.to_parquet(tmp_path / "a.parquet")
    workbook = write_workbook(tmp_path / "a.xlsx", data=[list(frame), *frame.to_numpy().tolist()])
    for table in (read_frame(frame), read_table(tmp_path / "a.parquet"), read_table(workbook)):
        assert table.numbers("gravity").tolist() == [1.015]
        with raises(AMBIGUOUS):
            table.numbers("rent")


@pytest.mark.parametrize(
    ("dates", "code"),
    [
        (["25/10/2025", "10/25/2025"], ErrorCode.INVALID_TABLE),
        (["25/10/03"], AMBIGUOUS),
        (["01/02/2025"], AMBIGUOUS),
    ],
)
def test_dates_are_never_swapped(dates, code):
    with raises(code):
        read_frame({"day": dates}).days("day")


def test_a_prediction_reads_as_the_training_did(tmp_path):
    rows = [f"{income:,};{income % 7},5;{'ab'[income > 3000]}" for income in range(900, 6000, 50)]
    rows = [row.replace(",", ".", row.count(",") - 1) for row in rows]
    train(written(tmp_path, "\n".join(["income;years;outcome", *rows])), tmp_path / "model")

    def first(text, **options):
        path = written(tmp_path, text, "new.csv")
        return predict_table(tmp_path / "model", path, **options).probabilities[0]

    expected = pytest.approx(first("income,years\n4800,3"), abs=1e-6)
    assert first("income;years\n4.800;3") == expected
    assert first("income;years\n4.800;3\n1.200;2,5") == expected
    assert first("income;years\n4800;3.0") == expected
    for text in (
        "income;years\n4.800;3\n900;2.5",
        "income;years\n4.800;3\n900.5;2",
        'income,years\n"4,800",3',
    ):
        with raises(AMBIGUOUS):
            first(text)
    assert first("income;years\n4,800;3\n900;2.5", decimal="point") == expected


def test_a_workbook_with_two_such_tables_needs_the_sheet(tmp_path):
    path = write_workbook(tmp_path / "a.xlsx", old=[["x"], [1]], new=[["x"], [2]])
    for sheet in (None, "newer"):
        with raises(ErrorCode.INVALID_TABLE) as caught:
            read_table(path, ["x"], sheet=sheet)
        caught.match("--sheet .*'old', 'new'")
    assert read_table(path, ["x"], sheet="new").numbers("x").tolist() == [2]


def test_a_label_among_the_values_does_not_make_them_the_header(tmp_path):
    table = read_table(written(tmp_path, "age,smokes,town\nold,y,Bern\nold,n,Chur"), ["y"])
    assert table.columns == ["age", "smokes", "town"]


@pytest.mark.parametrize("name", ["Total", ""])
def test_subtotals_and_their_total_are_found(name):
    rows = shops(random.Random(0))
    parts = [row for at in range(0, 40, 10) for row in with_total(rows[at : at + 10], name)]
    frame = pandas.DataFrame([*parts, with_total(rows, name)[-1]], columns=HEADER)
    assert np.flatnonzero(find_total_rows(read_frame(frame))).tolist() == [10, 21, 32, 43, 44]


@pytest.mark.parametrize("has_total", [False, True])
def test_subtotals_that_are_listed_at_the_end_are_found(has_total):
    rows = shops(random.Random(0))
    listed = [with_total(rows[first::3], f"Total {'NSW'[first]}")[-1] for first in range(3)]
    listed += with_total(rows)[-1:] * has_total
    frame = pandas.DataFrame(rows + listed, columns=HEADER)
    found = np.flatnonzero(find_total_rows(read_frame(frame)))
    assert found.tolist() == list(range(40, len(frame)))


def test_last_examples_with_such_a_name_are_no_listed_subtotals():
    operations = ["Partial knee"] * 100 + ["Total knee"] * 100
    table = read_frame({"operation": operations, "age": [*range(100)] * 2})
    assert not find_total_rows(table).any()
    rows = [["shop", 1000 + row] for row in range(300)] + [["Total Energies", 900]]
    rows.append(["Total", sum(sales for _, sales in rows)])
    table = read_frame(pandas.DataFrame(rows, columns=["name", "sales"]))
    assert np.flatnonzero(find_total_rows(table)).tolist() == [301]


def test_a_merged_cell_counts_for_each_of_its_rows(tmp_path):
    frame = pandas.DataFrame({"ward": list("aaabb"), "bed": range(5), "days": [3, 1, 4, 1, 5]})
    frame.set_index(["ward", "bed"]).to_excel(tmp_path / "a.xlsx")
    assert read_table(tmp_path / "a.xlsx").cells.to_numpy().tolist() == [
        list(map(str, row)) for row in frame.to_numpy()
    ]


def test_reads_negative_numbers_as_accounts_write_them():
    table = read_frame({"balance": ["(4.00)", "($1,200.50)", "7.25-", "3.5", "-"]})
    np.testing.assert_equal(table.numbers("balance"), [-4, -1200.5, -7.25, 3.5, np.nan])


def test_examples_with_such_a_name_stay_unless_it_is_the_last(tmp_path):
    rows = shops(random.Random(0))
    for row in rows[5:20:3]:
        row[0] = "Total Energies"
    assert not find_total_rows(read_frame(pandas.DataFrame(rows, columns=HEADER))).any()
    rows[-1][0] = "Average"
    with raises(ErrorCode.INVALID_TABLE) as caught:
        agree(tables("sales"), write_csv(tmp_path / "a.csv", [HEADER, *rows]))
    caught.match("line 41")


@pytest.mark.parametrize(
    ("before", "after"),
    [("", ",,,{y}"), ("", "Razem,{a},{b},{y}\nSource,,,"), ("Total 2024,3.5,70.2,{y}\n", "")],
)
def test_a_total_is_found_wherever_it_stands(before, after, tmp_path):
    rows = [(row % 7, 60 + row, 100.5 + 3 * row) for row in range(30)]
    sums = dict(zip("aby", np.sum(rows, axis=0), strict=True))
    lines = "".join(f"shop,{a},{b},{y}\n" for a, b, y in rows)
    table = read_table(written(tmp_path, f"g,a,b,y\n{before}{lines}{after}".format(**sums)))
    assert np.flatnonzero(find_total_rows(table)).tolist() == [0 if before else 30]


def test_small_numbers_are_no_sums():
    rng = np.random.default_rng(0)
    for high in [2, 4] * 15:
        columns = {name: rng.integers(high, size=200) for name in "ab"}
        operations = rng.choice(["knee", "ankle", "total hip"], 200)
        assert not find_total_rows(read_frame({"operation": operations, **columns})).any()


def test_text_among_stored_numbers_changes_none_of_them():
    assert read_frame({"x": [72.125, "72,5"]}).numbers("x").tolist() == [72.125, 72.5]


def test_an_option_outranks_the_points_of_a_date():
    table = read_frame({"day": ["01.02.1970, 12:00"]})
    assert table.days("day").tolist() == [31.5]
    given = Notation.of(decimal=None, date_order="month-first")
    assert replace(table, given=given).days("day").tolist() == [1.5]


def with_wards(directory, wards, name):
    rows = [row | {"ward": wards[at % len(wards)]} for at, row in enumerate(patients())]
    return written(directory, rows, name)


@pytest.mark.parametrize(
    ("ours", "theirs", "count"),
    [
        (["10", "10,000"], ["10", "10,000"], 2),
        (["250.0", "250.00"], ["250.0", "250"], 3),
        (["true", "false"], ["WAHR", "FALSCH"], 2),
        (["true", "false"], ["1", "0"], 2),
        (["01", "02"], ["1.0", "2.00"], 2),
    ],
)
def test_spellings_are_one_category_unless_a_site_has_both(ours, theirs, count, tmp_path):
    paths = with_wards(tmp_path, ours, "a.csv"), with_wards(tmp_path, theirs, "b.csv")
    description, members = agree(tables(categorical=["ward"]), *paths)
    ward = description.columns[2]
    assert len(ward.categories) == count
    for path in paths:
        assert len(set(ward.indexes(read_table(path))) - {-1}) == 2
    notices = [notice for member in members for notice in member.notices]
    assert len(notices) == 2 * ("WAHR" in theirs)
    assert all("counts as" in notice for notice in notices)


def test_sites_without_a_common_category_are_told(tmp_path):
    paths = (
        with_wards(tmp_path, ["m", "f"], "a.csv"),
        with_wards(tmp_path, ["male", "female"], "b.csv"),
    )
    for member in agree(tables(), *paths)[1]:
        [notice] = member.notices
        assert "'m'" in notice
        assert "'male'" in notice


def test_a_stored_model_keeps_its_categories():
    table = read_frame({"dose": ["10,000"]})
    stored = {"name": "dose", "categories": ["10"]}
    assert parse_column(stored).indexes(table).tolist() == [0]
    assert parse_column(stored | {"merges_groups": False}).indexes(table).tolist() == [-1]


def test_the_onnx_patterns_accept_the_same_spellings():
    values = [
        "1",
        "01",
        "1.0",
        "1,00",
        "1.000",
        "TRUE",
        "Wahr",
        "0",
        "falso",
        "2.5",
        "2,50",
        "2.500",
        "10",
        "10,000",
        "250.1",
        "250.10",
        "-3",
        "a",
    ]
    for names in (["1", "false", "2.5", "10", "-3"], ["10,000", "250.1", "250.10", "A"]):
        cells = pandas.Series(values, dtype="string[pyarrow]")

        matches = [
            compute.match_substring_regex(array(cells), f"^(?:{each})$").to_pylist()
            for each in patterns(names)
        ]
        found = np.where(np.any(matches, axis=0), np.argmax(matches, axis=0), -1)
        assert found.tolist() == index_of(values, names).tolist()


def printed(name):
    cells = pandas.DataFrame({"note": [name]}, dtype="string")
    result = SimpleNamespace(
        label="y", classes=(name,), predictions=[name], probabilities=[[1.0]], cells=cells
    )
    return _to_csv(result)


@pytest.mark.parametrize(
    "name", ["+ve", "-ve", "+/-", "++", "-1", "-1.5e-07", "-5 to 0", "a@b", "x-y"]
)
def test_an_honest_class_is_printed_as_it_is(name):
    row = pandas.read_csv(io.StringIO(printed(name)), dtype=str).iloc[0]
    assert row["predicted y"] == row["note"] == name


@pytest.mark.parametrize(
    "name", ["=1+1", "x;=1+1;", "x; @SUM(A1)", "+1+1", "-2+cmd|' /C x'!A0", '+HYPERLINK("x")']
)
@pytest.mark.parametrize("delimiter", ",;")
def test_no_cell_is_a_formula(name, delimiter):
    rows = csv.reader(io.StringIO(printed(name)), delimiter=delimiter)
    assert not any(cell.strip().startswith(tuple("=@+-")) for row in rows for cell in row)
