"""Times, decimals and NaN convert exactly or not at all."""

from datetime import UTC, datetime
from decimal import Decimal

import pyarrow as pa
import pyarrow.feather
import pytest

from ingest.loader import DATE_TIME, INTEGER, NUMBER, decimal, epoch, nullable

FLOAT = NUMBER | {"format": "float"}
SECONDS = 1_750_000_000
INSTANT = datetime.fromtimestamp(SECONDS, UTC)
PER_SECOND = {"s": 1, "ms": 10**3, "us": 10**6, "ns": 10**9}


def arrow_file(loader, name: str, **columns) -> str:
    pyarrow.feather.write_feather(pa.table(columns), loader.home / name)
    return name


def test_one_instant_has_one_value_in_every_unit(loader):
    loader.create(at=DATE_TIME, **{unit: epoch(unit) for unit in PER_SECOND}, nested={"type": "array", "items": epoch("ms")})
    files = []
    for unit, factor in PER_SECOND.items():
        at = pa.array([SECONDS * factor], pa.timestamp(unit, "Asia/Tokyo"))
        files.append(arrow_file(loader, unit, **dict.fromkeys(["at", *PER_SECOND], at), nested=pa.ListArray.from_arrays([0, 1], at)))
    text = '"2025-06-15 17:06:40+02:00"'
    files.append(loader.write("a.ndjson", "{%s,\"nested\":[%s]}" % (",".join(f'"{name}":{text}' for name in ["at", *PER_SECOND]), text)))
    assert loader.ingest(*files) == ""
    expected = {"at": INSTANT, "nested": [SECONDS * 1000]} | {unit: SECONDS * factor for unit, factor in PER_SECOND.items()}
    assert loader.table().to_pylist() == [expected] * 5


@pytest.mark.parametrize("spec, values, says", [
    (DATE_TIME, pa.array([1000, 1001], pa.timestamp("ns", "UTC")), ["microseconds", "00:00:00.000001001"]),
    (epoch("s"), pa.array([1000, 1500], pa.timestamp("ms", "UTC")), ["seconds", "00:00:01.500"]),
    (epoch("ns"), pa.array([0, 10**10], pa.timestamp("s", "UTC")), ["out of range", "2286-"]),
    (epoch("ms"), [SECONDS * 10**3, SECONDS * 10**6], ["out of range", str(SECONDS * 10**6)]),
    (DATE_TIME, ["2025-01-01", "2025-01-01T00:00:00.0000000001Z"], [".0000000001Z"]),
    (DATE_TIME, ["2025-01-01", "2016-12-31T23:59:60Z"], ["23:59:60"]),
    (nullable(DATE_TIME), [None, SECONDS], ["--epoch-unit", str(SECONDS)]),
    (nullable(INTEGER), pa.array([None, 1], pa.timestamp("us", "UTC")), ["microseconds", "epoch-us"]),
    (nullable(NUMBER), pa.array([None, 1], pa.duration("ms")), ["milliseconds"]),
    (decimal(5, 2), [0.25, 0.125], ["0.125"]),
    (decimal(5, 2), [Decimal("999.990"), Decimal("1000.000")], ["1000.000"]),
    (NUMBER, [Decimal("0.10000000"), Decimal("1234567890.12345678")], ["would round", "1234567890.12345678"]),
    (FLOAT, [0.1, 0.123456789], ["would round", "0.123456789"]),
    (epoch("ms"), [SECONDS * 10**3, SECONDS], ["1970-01-21", "--epoch-unit"]),
    (epoch("s"), [SECONDS, 20250304], ["1970-08-23", "--epoch-unit"]),
    (NUMBER, [1.0, float("nan")], ["NaN"]),
    (nullable(NUMBER), [float("nan"), float("inf")], ["inf"]),
])  # fmt: skip
def test_inexact_value_is_refused(offline, spec, values, says):
    offline.create(v=spec)
    offline.refuse(arrow_file(offline, "a.arrow", v=values), says=["row 2 of a.arrow", 'column "v"', *says])


def test_times_without_a_zone(loader):
    loader.create(at=DATE_TIME)
    files = [
        arrow_file(loader, "a.arrow", at=[INSTANT.replace(tzinfo=None)]),
        loader.write("a.csv", "at\n2025-06-15 15:06:40\n"),
        loader.write("a.ndjson", '{"at":"2025-06-15T15:06:40.000"}'),
    ]
    for file in files:
        assert "read as UTC" in loader.ingest(file)
    assert loader.ingest(*files, "--timezone", "America/New_York", "--again") == ""
    for hour in (datetime(2025, 3, 9, 2, 30), datetime(2025, 11, 2, 1, 30)):
        for file in (arrow_file(loader, "b.arrow", at=[hour]), loader.write("b.csv", f"at\n{hour}\n")):
            loader.refuse(file, "--timezone", "America/New_York", says=["skipped or repeated"])
    assert loader.columns()["at"] == [INSTANT] * 3 + [INSTANT.replace(hour=19)] * 3


def test_numbers_as_times(offline):
    offline.create(at=DATE_TIME, ms=epoch("ms"))
    number = f"{SECONDS}.25"
    files = [
        offline.write("a.csv", f"at,ms\n{number},{SECONDS}\n"),
        offline.write("a.ndjson", f'{{"at":{number},"ms":{SECONDS}}}'),
        arrow_file(offline, "a.arrow", at=[float(number)], ms=[SECONDS]),
    ]
    offline.ingest(*files, "--epoch-unit", "s")
    assert offline.table().to_pylist() == [{"at": INSTANT.replace(microsecond=250_000), "ms": SECONDS * 1000}] * 3


def test_decimals_keep_every_digit(loader):
    loader.create(v=decimal(30, 10), n=nullable(INTEGER))
    long = "12345678901234567890.0123456789"
    loader.ingest(
        loader.write("a.csv", f"v\n{long}\n1E-8\n"),
        loader.write("a.ndjson", f'{{"v":{long},"n":1.0}}'),
        arrow_file(loader, "a.arrow", v=[39432.48]),
        arrow_file(loader, "b.arrow", v=[Decimal("1.5")]),
    )
    loader.refuse(loader.write("b.ndjson", '{"v":1,"n":1.5}'), says=["row 1 of b.ndjson", "column n", "(value: 1.5)"])
    assert loader.columns()["v"] == list(map(Decimal, [long, "1E-8", long, "39432.48", "1.5"]))


def test_nan_is_a_missing_value(offline):
    offline.create(v=nullable(NUMBER), n=nullable(INTEGER))
    files = [offline.write("a.csv", "v,n\nNaN,nan\n"), offline.write("a.ndjson", '{"v": NaN, "n": "NaN"}')]
    assert offline.ingest(arrow_file(offline, "a.arrow", v=[float("nan")], n=[float("nan")]), *files) == ""
    assert offline.columns() == {"v": [None] * 3, "n": [None] * 3}


@pytest.mark.parametrize("spec, kept, rounded", [
    (NUMBER, ["0.30000000000000004", "1.000000000000000056e-01", "9007199254740994"], ["9007199254740993", "0.1234567890123456789", "1e-400"]),
    (FLOAT, ["0.1", "187.149994", "187.14999389648438"], ["16777217", "187.149991"]),
])  # fmt: skip
def test_text_is_never_rounded(offline, spec, kept, rounded):
    offline.create(v=spec)
    for template, name in ("v\n%s\n", "a.csv"), ('{"v":%s}', "a.ndjson"):
        for number in rounded:
            offline.refuse(offline.write(name, template % number), says=['column "v"', "would round", number])
        offline.ingest(*(offline.write(f"{index}{name}", template % number) for index, number in enumerate(kept)))
    loaded = offline.table()["v"]
    assert loaded.to_pylist() == pa.array(map(float, kept * 2), loaded.type).to_pylist()


def test_implausible_epoch_in_text_needs_an_option(offline):
    offline.create(at=epoch("ms"))
    files = [offline.write("a.csv", f"at\n{SECONDS}\n"), offline.write("a.ndjson", f'{{"at":{SECONDS}}}')]
    for file in files:
        offline.refuse(file, says=['"at"', "1970-01-21", "--epoch-unit", "--any-epoch"])
    offline.ingest(*files, "--any-epoch")
    offline.ingest(offline.write("b.csv", "at\n20250615\n0\n"))
    assert offline.columns()["at"] == [SECONDS, SECONDS, 1_749_945_600_000, 0]
