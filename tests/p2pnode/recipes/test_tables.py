"""Tables for `p2pnode train` and `p2pnode predict`, from a file to the ONNX model."""

import csv
import io
import json
import math
import random
import subprocess
import sys
from collections.abc import Callable
from dataclasses import replace
from datetime import date, timedelta
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest
import torch

pytest.importorskip("pandas")
pytest.importorskip("lightgbm")

import p2pnode
from p2pnode.errors import ErrorCode
from p2pnode.recipes.description import TableDescription
from p2pnode.recipes.ending import LocalEnding
from p2pnode.recipes.files import read_frame, read_table
from p2pnode.recipes.local_table import describe
from p2pnode.recipes.optimization import train_alone
from p2pnode.recipes.result import ModelCard, read_result, write_result
from tests.p2pnode.recipes.sites import Rows, agree, as_csv, patients, tables, train, written
from tests.support.commands import command
from tests.support.errors import printed_code, raises

pytestmark = [
    pytest.mark.long,  # CI installs the extra only for the long tests.
    pytest.mark.skipif(
        not all(map(find_spec, ("onnx", "onnxruntime"))),
        reason="needs the extra `train` and onnxruntime",
    ),
]

RUN_ONNX = """
import csv, json, sys
import numpy as np, onnxruntime

session = onnxruntime.InferenceSession(sys.argv[1])
rows = list(csv.DictReader(open(sys.argv[2], encoding="utf-8")))
inputs = {}
for column in session.get_inputs():
    cells = [row[column.name] for row in rows]
    if column.type == "tensor(double)":
        if column.name == "day":
            cells = (np.array(cells, "M8[s]") - np.datetime64("1970")) / np.timedelta64(1, "D")
        cells = [float(cell or "nan") for cell in cells]
    inputs[column.name] = np.array(cells)
print(json.dumps([output.tolist() for output in session.run(None, inputs)]))
assert "torch" not in sys.modules and "p2pnode" not in sys.modules
"""


def changed(rows: Rows, column: str, change: Callable[[str], object]) -> Rows:
    return [{**row, column: str(change(row[column]))} for row in rows]


def with_cell(column: str, value: str) -> Rows:
    """Return the patients with another value in line 9."""
    rows = patients(seed=1)
    rows[7][column] = value
    return rows


def with_line(line: str) -> str:
    lines = as_csv(patients(seed=1)).splitlines()
    return "\n".join([*lines[:8], line, *lines[8:]])


TEXT = as_csv(patients())
GERMAN = as_csv(changed(patients(), "weight", lambda cell: cell.replace(".", ",")), ";")
DIALECTS = {
    "bom": TEXT.encode("utf-8-sig"),
    "utf-16 with tabs": as_csv(patients(), "\t").encode("utf-16"),
    "german excel": GERMAN.replace("\n", "\r\n").encode("cp1252"),
    "declared delimiter": f"sep=;\n{GERMAN};;;\n\n",
    "quoted decimal commas": changed(patients(), "weight", lambda cell: cell.replace(".", ",")),
    "spaces": TEXT.replace(",", " , "),
    "no-break spaces": TEXT.replace(" ", "\u00a0"),
    "pipes": as_csv(patients(), "|"),
    "title": f"Patients of 2026, by outcome\n\n{TEXT}",
    "padded title": f"Patients;;;\nExported:;today;;\n;;;\n{GERMAN}",
    "other order and case": [
        {name.upper(): row[name].upper() for name in reversed(row)} for row in patients()
    ],
    "categories as floats": changed(patients(), "ward", lambda cell: cell.replace("3", "3.0")),
}


@pytest.mark.parametrize("dialect", [*DIALECTS, "parquet"])
def test_every_dialect_gives_the_same_examples(dialect: str, tmp_path: Path) -> None:
    import pandas

    plain = written(tmp_path, TEXT, "plain.csv")
    other = written(tmp_path, DIALECTS.get(dialect, b""))
    if dialect == "parquet":
        pandas.read_csv(plain, dtype={"ward": "category"}).to_parquet(other)
    description, members = agree(tables(), plain, other)
    assert len(description.columns[2].categories) == 3
    for first, second in zip(*(member.tensors(description) for member in members), strict=True):
        assert torch.equal(first.inputs, second.inputs)
        assert torch.equal(first.targets, second.targets)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("x;y\n1.234,5;a\n-2;a", [1234.5, -2]),
        ('x,y\n"1,234",a\n5,a', [1234, 5]),
        ("x;y\n1\u202f234,5;a\n1'234'567;a", [1234.5, 1234567]),
        ('x,y\n"$1,200.50",a\n-$3,a\n4 €,a\n< 0.5,a\n3+,a\n40%,a', [1200.5, -3, 4, 0.5, 3, 40]),
        ("x;y\n1.200 €;3,50 €\n950 €;4 €", [1200, 950]),
        ("x;y\n1.234;0,5\n5;2", [1234, 5]),
        ("x,y\n.5,a\n1E3,a\n?,a\nNA,a\n,a\n#N/A,a\nNone,a\n-,a", [0.5, 1000] + [math.nan] * 6),
    ],
)
def test_reads_numbers(text: str, expected: list[float], tmp_path: Path) -> None:
    numbers = read_table(written(tmp_path, text)).numbers("x")
    assert numbers.tolist() == pytest.approx(expected, nan_ok=True)


INVALID = ErrorCode.INVALID_TABLE
POUNDS = changed(patients(seed=1), "weight", lambda cell: round(float(cell) * 2.2046, 1))
GRAMS = changed(patients(seed=1), "weight", lambda cell: round(float(cell) * 1000))
CODED = changed(patients(seed=1), "outcome", lambda cell: int(cell == "sick"))
# Each file of a guest, with the error's code and the facts that its message must contain.
MALFORMED: dict[str, tuple[Rows | str | bytes, ErrorCode, list[str]]] = {
    "empty.csv": ("", INVALID, []),
    "only-header.csv": ("age,weight,ward,outcome\n", INVALID, []),
    "no-header.csv": ("63,80.5,3,sick\n" * 20, INVALID, ["line 1"]),
    "long-row.csv": (with_line("63,80,5,Süd,sick"), INVALID, ["line 9"]),
    "short-row.csv": (with_line("63,80.5"), INVALID, ["line 9"]),
    "open-quote.csv": (with_line('63,80.5,"Süd,sick'), INVALID, ["line 9"]),
    "twice.csv": (TEXT.replace("ward", "Age"), INVALID, ["'Age'"]),
    "few-rows.csv": (patients(4), INVALID, ["4 rows"]),
    "workbook.csv": (b"PK\x03\x04\x14\0", INVALID, ["Excel"]),
    "binary.csv": (bytes(range(256)), INVALID, []),
    "truncated.parquet": (b"PAR1\x15\x04" + bytes(50), INVALID, []),
    "renamed.csv": (
        TEXT.replace("weight", "weight_kg"),
        ErrorCode.INVALID_TABLE,
        ["'weight'", "'weight_kg'"],
    ),
    "unit-in-cell.csv": (
        changed(patients(), "weight", "{} kg".format),
        INVALID,
        ["line 2", " kg'"],
    ),
    "infinite.csv": (with_cell("weight", "1e999"), INVALID, ["line 9"]),
    "mixed-decimals.csv": (with_cell("weight", "80,5"), INVALID, ["line 9", "decimal point"]),
    "long-class.csv": (with_cell("outcome", "sick" * 30), INVALID, ["line 9", "'outcome'"]),
    "coded.csv": (CODED, ErrorCode.INVALID_TABLE, ["line 2", "'sick', 'well'"]),
    "pounds.csv": (POUNDS, ErrorCode.DIFFERENT_UNITS, ["'weight'"]),
    "grams.csv": (GRAMS, ErrorCode.DIFFERENT_UNITS, ["'weight'"]),
}


@pytest.mark.parametrize("name", MALFORMED)
def test_malformed_file_is_explained(name: str, tmp_path: Path) -> None:
    content, code, facts = MALFORMED[name]
    with raises(code) as caught:
        agree(tables(), written(tmp_path, TEXT), written(tmp_path, content, name))
    assert all(fact in str(caught.value) for fact in [name, *facts]), caught.value


def test_other_units_are_found_before_publishing_and_can_be_accepted(tmp_path: Path) -> None:
    paths = written(tmp_path, GRAMS, "grams.csv"), written(tmp_path, TEXT)
    schema = tables().read(paths[0], None, seed=0).schema()
    with raises(ErrorCode.DIFFERENT_UNITS, "weight"):
        tables(None).read(paths[1], schema, seed=0)
    agree(tables(accept_units=["Weight"]), *paths)


def test_identifiers_text_and_rare_values_are_never_published(tmp_path: Path) -> None:
    rows = with_cell("ward", "secret ward")
    for index, row in enumerate(rows):
        row["secretPatientID"] = f"secret{index // 10}"  # Ten visits each.
        row["secret key"] = f"secret{index}"
        row["secret serial"] = str(1000 + index)
        row["secret doctor name"] = f"secret{index % 3}"
        row["secret story"] = "a secret story that is repeated in every one of the rows"
    guest_rows = changed(rows, "ward", lambda _: rows[0]["secret story"])
    paths = written(tmp_path, rows), written(tmp_path, guest_rows, "guest.csv")
    description, (creator, guest) = agree(tables(), *paths)
    sent = [creator.schema(), creator.statistics(), guest.statistics(), description.to_json()]
    assert "secret" not in json.dumps(sent)
    for column in list(rows[0])[4:]:
        assert any(repr(column) in notice for notice in creator.notices)


def test_statistics_are_those_of_the_pooled_rows(tmp_path: Path) -> None:
    older = changed(patients(seed=1), "age", lambda cell: int(cell) + 15)
    older = changed(older, "ward", lambda _: "east")
    paths = written(tmp_path, TEXT), written(tmp_path, older, "guest.csv")
    description, members = agree(tables(), *paths)
    parts = [part for member in members for part in member.tensors(description)]
    ages = torch.cat([part.inputs[:, 0] for part in parts])
    assert (ages.mean(), ages.std(correction=0)) == pytest.approx((0, 1), abs=1e-5)
    assert description.columns[2].categories == ("3", "Süd", "east", "north (a+b)")


def test_rare_class_is_left_out_but_a_late_members_common_class_is_refused(tmp_path: Path) -> None:
    description, (data,) = agree(tables(), written(tmp_path, with_cell("outcome", "sik")))
    assert any("line 9" in notice and "'sik'" in notice for notice in data.notices)
    assert sum(map(len, data.tensors(description))) == 99

    rows = patients() + changed(patients(10), "outcome", lambda _: "cured")
    late = tables(None).read(written(tmp_path, rows), data.schema(), seed=0)
    with raises(ErrorCode.INVALID_TABLE, "cured"):
        late.check(description, {})


def test_statistics_do_not_reveal_a_few_exceptional_rows(tmp_path: Path) -> None:
    usual = [row | {"infected": "0", "dose": "0", "smokes": "no"} for row in patients()]
    exceptions = [row | {"infected": "1", "dose": "37.5", "smokes": "yes"} for row in usual[:4]]
    sent = []
    for rows in (usual, exceptions + usual[4:]):
        data = tables().read(written(tmp_path, rows), None, seed=0)
        sent.append((data.schema(), data.statistics()))
    assert sent[0] == sent[1]


def test_creator_cannot_collect_identifiers_as_classes(tmp_path: Path) -> None:
    rows = [row | {"surname": f"secret{index // 10}"} for index, row in enumerate(patients())]
    path = written(tmp_path, rows)
    schema = tables().read(path, None, seed=0).schema()
    schema["label"] = {"name": "surname", "categories": []}
    with raises(ErrorCode.INVALID_TABLE):
        tables(None).read(path, schema, seed=0)


def test_wavelengths_are_column_names(tmp_path: Path) -> None:
    spectrum = {f"{900 - step / 2}": "0.5" for step in range(10)}
    description, _ = agree(tables(), written(tmp_path, [row | spectrum for row in patients()]))
    assert [column.name for column in description.columns[3:]] == list(spectrum)


def test_predictions_keep_cells_that_look_like_missing_values(tmp_path: Path) -> None:
    train(written(tmp_path, TEXT), tmp_path / "model", steps=1)
    path = written(tmp_path, "surname,country,age,weight,ward\nNull,NA,50,?,3")
    cells = p2pnode.predict_table(tmp_path / "model", path).cells
    assert cells.iloc[0].tolist() == ["Null", "NA", "50", "?", "3"]


def test_previous_model_still_predicts_after_training_again(tmp_path: Path) -> None:
    path = written(tmp_path, TEXT)
    train(path, tmp_path / "model", "age", steps=1)
    before = p2pnode.predict_table(tmp_path / "model", path).predictions
    for _ in range(2):
        train(path, tmp_path / "model", "age", steps=2)
    [kept] = tmp_path.glob("model/previous/*")
    assert p2pnode.predict_table(kept, path).predictions == before


def test_one_class_is_refused(tmp_path: Path) -> None:
    with raises(ErrorCode.INVALID_TABLE, "outcome"):
        agree(tables(), written(tmp_path, changed(patients(), "outcome", lambda _: "well")))


NUMBER = {"name": "age", "mean": 1.0, "deviation": 1.0, "flags_missing": False, "dates": None}
WIDE = [{"name": f"c{i}", "categories": list(map(str, range(64)))} for i in range(100)]


@pytest.mark.parametrize(
    "change",
    [
        {"label": None},
        {"rows": 0},
        {"rows": 10**400},
        {"label": {"name": "y", "categories": ["a"]}},
        {"label": {"name": "y", "categories": ["a", "A"]}},
        {"label": {"name": "y", "categories": ["a", "\x1b[2J"]}},
        {"label": NUMBER},
        {"columns": []},
        {"columns": [NUMBER, NUMBER]},
        {"columns": [NUMBER | {"mean": math.nan}]},
        {"columns": [NUMBER | {"deviation": -1}]},
        {"columns": [NUMBER | {"name": "x" * 1000}]},
        {"columns": [{"name": "c", "categories": [[]]}]},
        {"columns": [{"name": "c", "categories": []}]},
        {"columns": WIDE},
    ],
)
def test_malicious_description_is_refused(change: dict[str, Any]) -> None:
    label = {"name": "y", "categories": ["a", "b"]}
    valid = {"label": label, "columns": [NUMBER], "rows": 9}
    TableDescription.parse(valid)
    with raises(ErrorCode.INVALID_DESCRIPTION):
        TableDescription.parse(valid | change)


def test_malicious_totals_give_a_valid_description(tmp_path: Path) -> None:
    data = tables().read(written(tmp_path, TEXT), None, seed=0)
    values = data.statistics()[0] | {"sums age": [1, 1e100, -1e100], "sums weight": [1.0]}
    values |= {f"count ward = {name}": 9.0 for name in [*range(999), "", "SÜD", "x" * 200]}
    totals = {name: torch.tensor(value, dtype=torch.float64) for name, value in values.items()}
    description = TableDescription.parse(describe(data.schema(), totals, 1 << 60).to_json())
    assert data.tensors(description)[0].inputs.isfinite().all()


@pytest.mark.parametrize("label", ["outcome", "age"])
def test_predict_equals_onnxruntime_without_torch(label: str, tmp_path: Path) -> None:
    rows = patients(200)
    new = patients(30, seed=2)
    for index, row in enumerate(rows + new):
        row["day"] = f"{1960 + index % 20}-03-{1 + index % 28:02} {index % 24:02}:00"
    for row in rows[:20] + new[:2]:
        row["weight"] = row["day"] = ""
    for row, ward in zip(new[1:], ["", "west", "SÜD", " 3.0", "North  (A+B)"], strict=False):
        row["ward"] = ward
    new[9]["weight"] = "99999"
    out = tmp_path / "model"
    train(written(tmp_path, rows), out, label)
    path = written(tmp_path, new, "new.csv")

    done = command("predict", out, path, "--json")
    assert done.returncode == 0, done.stderr
    answer = json.loads(done.stdout)
    assert "line 4" in done.stderr  # The unknown ward.
    printed = subprocess.check_output([sys.executable, "-c", RUN_ONNX, out / "model.onnx", path])
    outputs = json.loads(printed)
    assert len(set(answer["predictions"])) > 1
    if label == "age":
        assert outputs[0] == pytest.approx(answer["predictions"], rel=1e-6)
    else:
        assert outputs[0] == answer["predictions"]
        difference = torch.tensor(outputs[1]) - torch.tensor(answer["probabilities"])
        assert difference.abs().max() < 1e-6


def test_learns_a_nonlinear_table_and_predicts_everywhere(tmp_path: Path) -> None:
    import pandas

    out = tmp_path / "model"
    train(written(tmp_path, patients(500)), out, steps=300)
    new = patients(seed=3)
    path = written(tmp_path, new, "new.csv")
    result = p2pnode.predict_table(out, path)
    assert result.metrics["accuracy"] > 0.85
    unlabeled = pandas.read_csv(path).drop(columns="outcome")
    assert p2pnode.predict_table(out, unlabeled).predictions == result.predictions
    printed = list(csv.DictReader(io.StringIO(command("predict", out, path).stdout)))
    assert [row["predicted outcome"] for row in printed] == result.predictions
    assert [row["age"] for row in printed] == [row["age"] for row in new]
    card = (out / "README.md").read_text("utf-8")
    assert all(fact in card for fact in ("bern", "300", "0.75", "ab12"))
    assert "<b>" not in card


def test_predict_reports_bad_input(tmp_path: Path) -> None:
    out = tmp_path / "model"
    path = written(tmp_path, TEXT)
    train(path, out, steps=1)

    def failure(*args: str | Path) -> ErrorCode:
        done = command("predict", out, *args)
        assert (done.returncode, done.stdout) == (2, "")
        return printed_code(done.stderr)

    assert "'weight'" in command("predict", out, written(tmp_path, POUNDS, "lb.csv")).stderr
    assert command("predict", out).returncode == 2, "FILE is required"
    assert failure(tmp_path / "absent.csv") is ErrorCode.UNREADABLE_FILE
    assert failure(written(tmp_path, "age\n5", "a.csv")) is ErrorCode.INVALID_TABLE
    (out / "model.safetensors").write_bytes(b"damaged")
    assert failure(path) is ErrorCode.UNREADABLE_FILE


def test_ordinary_columns_are_used_and_codes_and_counters_are_not(tmp_path: Path) -> None:
    rng = random.Random(0)
    rows = patients(1000)
    for index, row in enumerate(rows):
        row["ticket"] = f"{'PC ' * (index % 4 == 0)}{rng.randrange(10**6)}"
        row["instant"] = str(7 * index + rng.randrange(7))
        row["children"] = rng.choice(["0", "1", "many"])
        row["product_name"] = f"tea {index % 150}"
        row["price"] = f"${100 * rng.random():.2f}"
        row["band"] = rng.choice(["<50", ">=50"])
        row["store_id"] = str(index % 4)
        row["titer"] = "negative" if index % 3 else f"{rng.random():.2f}"
    description, (data,) = agree(tables(), written(tmp_path, rows))
    sizes = {each.name: len(getattr(each, "categories", ())) for each in description.columns[3:]}
    assert sizes == {
        "children": 3,
        "product_name": 150,
        "price": 0,
        "band": 2,
        "store_id": 4,
        "titer": 0,
    }
    assert any("'negative'" in notice for notice in data.notices)


@pytest.mark.parametrize(
    "written_as", ["%m/%d/%y", "%d/%m/%Y", "%d.%m.%Y", "%d %b %Y", "%Y-%m-%dT00:00:00+02:00"]
)
def test_members_write_dates_in_their_own_way(written_as: str, tmp_path: Path) -> None:
    days = [date(2025, 1, 2) + timedelta(3 * index) for index in range(100)]
    paths = []
    for name, form in (("iso.csv", "%Y-%m-%d"), ("other.csv", written_as)):
        rows = [row | {"day": f"{day:{form}}"} for row, day in zip(patients(), days, strict=True)]
        paths.append(written(tmp_path, rows, name))
    description, (_, guest) = agree(tables(), *paths)
    expected = description.encode(read_table(paths[0]))
    assert expected.shape[1] == 3 + 4
    assert torch.equal(description.encode(read_table(paths[1])), expected)
    trained = guest.localize(description).notation
    ambiguous = replace(read_table(written(tmp_path, rows[:1])), trained=trained)
    assert torch.equal(description.encode(ambiguous), expected[:1])


def test_reads_short_birth_years_and_skips_placeholder_dates() -> None:
    table = read_frame({"day": ["1/1/69", "1/22/00", "9999-12-31", "soon", ""]})
    days = table.days("day").tolist()
    assert days == pytest.approx([-365, 10978] + [math.nan] * 3, nan_ok=True)


def test_a_colder_site_gets_one_warning_but_fahrenheit_is_refused(tmp_path: Path) -> None:
    rng = random.Random(0)

    def site(mean: float, deviation: float) -> Path:
        rows = patients(300)
        for row in rows:
            row |= {name: f"{rng.gauss(mean, deviation):.1f}" for name in ("air", "soil")}
        return written(tmp_path, rows, f"{mean}.csv")

    _, (_, colder) = agree(tables(), site(26, 4), site(9, 4))
    [warning] = colder.notices
    with raises(ErrorCode.DIFFERENT_UNITS) as caught:
        agree(tables(), site(26, 4), site(78.8, 7.2))
    assert all("'air'" in text and "'soil'" in text for text in (warning, str(caught.value)))


def end_locally(directory: Path, own: Rows, partner: Rows, *, is_shared_trained: bool) -> Any:
    """Write the first member's result to `directory`, and return its comparison."""
    paths = written(directory, own), written(directory, partner, "partner.csv")
    description, members = agree(tables(), *paths)
    ours, theirs = (member.tensors(description) for member in members)
    shared = description.build_model()
    if is_shared_trained:
        shared = train_alone(description, ours[0] + theirs[0], ours[1] + theirs[1], seed=0)
    blend, comparison = LocalEnding(description, *ours, seed=0).finish(shared)
    write_result(directory, description, shared, ModelCard(["ann"], 1, [], ""), blend)
    return comparison


@pytest.mark.third_party
def test_a_blend_is_kept_when_the_same_weights_are_written_without_it(tmp_path: Path) -> None:
    rows = patients(400)
    end_locally(tmp_path, rows, rows[:99], is_shared_trained=False)
    blend = (tmp_path / "local.safetensors").read_bytes()
    description, shared = read_result(tmp_path, shared=True)
    write_result(tmp_path, description, shared, ModelCard(["ann"], 1, [], ""))
    assert (tmp_path / "previous/1/local.safetensors").read_bytes() == blend


@pytest.mark.third_party
@pytest.mark.parametrize("count", [200, 1000])
def test_a_useless_shared_model_costs_little_and_is_not_praised(count: int, tmp_path: Path) -> None:
    rows = [row | {"year": str(2022 + index % 3)} for index, row in enumerate(patients(count))]
    comparison = end_locally(tmp_path, rows, rows[:99], is_shared_trained=False)
    assert comparison.verdict in ("not better", "worse")
    new = written(tmp_path, [row | {"year": "2025"} for row in patients(300, seed=5)], "new.csv")
    assert p2pnode.predict_table(tmp_path, new).metrics["accuracy"] > 0.9
    printed = json.loads(command("predict", tmp_path, new, "--shared", "--json").stdout)
    assert printed["metrics"]["accuracy"] < 0.7
    (tmp_path / "local.safetensors").unlink()
    with raises(ErrorCode.UNREADABLE_FILE):
        p2pnode.predict_table(tmp_path, new)


@pytest.mark.third_party
def test_a_blend_keeps_what_only_the_partners_know(tmp_path: Path) -> None:
    young = [row for row in patients(1000) if int(row["age"]) < 50]
    old = [row for row in patients(1000, seed=1) if int(row["age"]) > 55]
    cured = [row | {"ward": "spa", "outcome": "cured"} for row in young[:100]]
    end_locally(tmp_path, young, old + cured, is_shared_trained=True)
    assert (tmp_path / "local.safetensors").exists()
    for rows in (young, old, cured):
        assert p2pnode.predict_table(tmp_path, written(tmp_path, rows)).metrics["accuracy"] > 0.9


@pytest.mark.third_party
@pytest.mark.parametrize("count", [10, 60])
def test_a_tiny_site_with_one_class_keeps_the_shared_model(count: int, tmp_path: Path) -> None:
    own = changed(patients(count), "outcome", lambda _: "sick")
    end_locally(tmp_path, own, patients(), is_shared_trained=False)
    assert not (tmp_path / "local.safetensors").exists()
