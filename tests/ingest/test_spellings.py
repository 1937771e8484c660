"""Files as vendors, brokers and spreadsheets write them load like clean ones, or are refused with the option that settles them."""

import json
from datetime import UTC, date, datetime
from decimal import Decimal

import pyarrow as pa
import pyarrow.parquet
import pytest

from ingest.loader import DATE_TIME, INTEGER, NUMBER, STRING, decimal, nullable

SCHEMA = {"at": DATE_TIME, "symbol": STRING, "close": nullable(NUMBER), "volume": INTEGER}
TIMES = [datetime(2025, 3, 4, 9, 30, tzinfo=UTC), datetime(2025, 3, 14, 16, 0, tzinfo=UTC)]
ROWS = [TIMES, ["ABC", "NA"], [1234.5, -0.25], [1500, 750]]
HEADER, FIRST, SECOND = "at,symbol,close,volume", "2025-03-04 09:30:00,ABC,1234.5,1500", "2025-03-14 16:00:00,NA,-0.25,750"
CLEAN = f"{HEADER}\n{FIRST}\n{SECOND}\n"

EXPORTS = {
    "us spreadsheet": 'At,Symbol,Close,Volume\r\n3/4/2025 9:30 AM,ABC,"$1,234.50 ","1,500",,\r\n'
        ',,,\r\n3/14/2025 4:00 PM,NA,($0.25),750,,\r\n,,,',
    "german bank": '"Konto:";"DE12";\n"Von:";"01.03.2025";\n\nat;symbol;close;volume;\n'
        '04.03.25 09:30;ABC;1.234,50 €;1.500;\n14.03.25 16:00;NA;0,25- €;750;\n',
    "french": "sep=;\nat;symbol;close;volume\n04/03/2025 09:30;ABC;1\u202f234,5;1\u00a0500\n14/03/2025 16:00;NA;\u22120,25;750\n",
    "metatrader": "<AT>\t<SYMBOL>\t<CLOSE>\t<VOLUME>\n"
        "2025.03.04 09:30\tABC\t1234.50000\t1500\n2025.03.14 16:00\tNA\t-0.25000\t750\n".encode("utf-16"),
    "broker": '"at","symbol","close","volume"\n"20250304;093000","ABC","+1234.5","1.5K"\n'
        '"2025-03-14, 16:00:00","NA","-.25","750"\n"Total","","1234.25","2250"\n',
    "padded": 'at , symbol , close , volume\n4 Mar 2025 09:30, "ABC" , 1234.5 ,"  1500"\n14 Mar 2025 16:00,  NA  , -0.25, 750\n',
    "old mac": CLEAN.replace("\n", "\r"),
    "titles": f'"Bars" of March; all venues\nExported,2025-04-01,,\n,,,\nTrade,,Amounts,\n{CLEAN}',
    "comments": f"# Source: a vendor\n# at,symbol\n{CLEAN}\nDownloaded from a vendor as of today\n",
    "joined": f"{HEADER}\n{FIRST}\n{HEADER}\n{SECOND}\n",
    "yfinance": f"Price,symbol,close,volume\nTicker,ABC,ABC,ABC\nat,,,\n{FIRST}\n{SECOND}\n",
    "yfinance by ticker": f"Ticker,ABC,ABC,ABC\nPrice,symbol,close,volume\nat,,,\n{FIRST}\n{SECOND}\n",
    "r": '"","at","symbol","close","volume"\n"1",2025-03-04 09:30:00,"ABC",1234.5,1.5e+03\n"2",2025-03-14 16:00:00,"NA",-0.25,750\n',
    "json": '{"At":"03/04/2025 09:30","symbol":"ABC","close":"1,234.50","volume":1500}\r'
        '{"At":"03/14/2025 16:00","symbol":"NA","close":-0.25,"volume":"750"}'.encode("utf-16"),
}  # fmt: skip


def test_exports_load_into_a_declared_schema(loader):
    loader.create(**SCHEMA)
    loader.ingest(*(loader.write(name, content) for name, content in EXPORTS.items()))
    assert loader.columns() == {name: values * len(EXPORTS) for name, values in zip(SCHEMA, ROWS, strict=True)}


@pytest.mark.parametrize("name", EXPORTS)
def test_export_loads_into_its_inferred_schema(offline, name):
    offline.run("create", "s", "--from", offline.write(name, EXPORTS[name]))
    offline.ingest(name)
    assert {name.strip("<>").lower(): values for name, values in offline.columns().items()} == dict(zip(SCHEMA, ROWS, strict=True))


@pytest.mark.parametrize("content, says, options", [
    (f"{HEADER}\n04/03/2025 09:30,ABC,1234.5,1500\n{SECOND}", "--time-format", ["--time-format", "%d/%m/%Y %H:%M"]),
    (CLEAN.replace("2025-03-04 09:30:00", "25063 0930"), "--time-format", ["--time-format", "%y%j %H%M"]),
    (f"{HEADER},note\n{FIRST},größer\n{SECOND},".encode("cp1252"), "--encoding", ["--encoding", "latin1"]),
    (f"{HEADER}\n{FIRST}\nend of day,x\n{SECOND}", "--skip-lines 3", ["--skip-lines", "3"]),
    (f"{HEADER}\n{FIRST}\nThe rows of the second week\n{SECOND}", "--skip-lines 3", ["--skip-lines", "3"]),
    (f"{CLEAN}2025-03-14 16:00:00,N", "--skip-lines 4", ["--skip-lines", "4-9"]),
    (CLEAN.replace("2025-03-04 09:30:00", "45720.3958333333"), "--time-format", ["--time-format", "excel"]),
    (f"{FIRST}\n{CLEAN}", "--header-line", ["--header-line", "2"]),
    (f'{HEADER},note\n{FIRST},"a \\"b\\""\n{SECOND},', "--escape", ["--escape", "\\"]),
])  # fmt: skip
def test_option_settles_a_refusal(offline, content, says, options):
    offline.create(**SCHEMA)
    offline.refuse(offline.write("a.csv", content), "--ignore-extra-columns", says=[says])
    offline.ingest("a.csv", "--ignore-extra-columns", *options)
    assert list(offline.columns().values()) == ROWS


def test_ambiguous_separator_needs_a_row_or_an_option(offline):
    offline.create(id=INTEGER, v=NUMBER)
    for text in ("id;v\n1;1.500\n", "id\tv\n1\t1,500\n"):
        offline.refuse(offline.write("a.csv", text), says=['"v"', "--decimal-mark"])
        assert "--decimal-mark" in offline.run("schema", "--source", "a.csv", fails=True)[1]
        offline.ingest("a.csv", "--decimal-mark", ",")
    offline.ingest(offline.write("b.csv", "id,v\n1,1.500\n"), offline.write("c.csv", 'id,v\n1,"1,500"\n2,7\n'))
    assert offline.columns()["v"] == [1500, 1.5, 1.5, 1500, 7]


@pytest.mark.parametrize("suffix", ["csv", "ndjson", "parquet"])
def test_last_row_decides_for_the_first(offline, suffix):
    offline.create(at=DATE_TIME, v=NUMBER)
    table = pa.table({"at": ["03/04/2025"] * 17_000 + ["03/14/2025"], "v": ["1.500"] * 17_000 + ["9,5"]})
    if suffix == "parquet":
        pyarrow.parquet.write_table(table, offline.home / "a")
    else:
        rows = table.to_pylist()
        offline.write("a", "\n".join(["at;v", *(";".join(row.values()) for row in rows)] if suffix == "csv" else map(json.dumps, rows)))
    offline.ingest("a")
    assert offline.table()[:1].to_pylist() == [{"at": datetime(2025, 3, 4, tzinfo=UTC), "v": 1500}]


@pytest.mark.parametrize("spec, cells, says", [
    (NUMBER, ["9,5", "2.25"], "decimal mark"),
    (NUMBER, ["$5", "€5"], "mixes $ and €"),
    (NUMBER, ["5%", "0.05"], "percentages"),
    (NUMBER, ["1", "n/a"], "required"),
    (DATE_TIME, ["14/03/2025", "03/14/2025"], "day first in some rows"),
])  # fmt: skip
def test_contradiction_within_a_column_is_refused(offline, spec, cells, says):
    offline.create(id=INTEGER, v=spec)
    offline.refuse(offline.write("a.csv", "id;v\n" + "".join(f"1;{cell}\n" for cell in cells)), says=["row 2", says, cells[1]])


@pytest.mark.parametrize("suffix", ["csv", "ndjson"])
def test_dates_get_a_date_column(offline, suffix):
    columns = {
        "traded": ["04/03/2025", "14/03/2025"],
        "settled": ["04/03/2025", "null"],
        "booked": ["Mar 4, 2025", "2025-03-14"],
        "ExpiryDate": ["20250304", "20250314"],
    }
    rows = pa.table(columns).to_pylist()
    lines = [";".join(columns), *(";".join(row.values()) for row in rows)] if suffix == "csv" else map(json.dumps, rows)
    offline.run("create", "s", "--from", offline.write("a", "\n".join(lines)))
    assert offline.ingest("a") == ""
    days = [date(2025, 3, 4), date(2025, 3, 14)]
    assert offline.columns() == dict.fromkeys(columns, days) | {"settled": [days[0], None]}
    offline.refuse(offline.write("b.csv", "traded\n14/03/2025 09:30\n"), says=["time of day"])


def test_json_strings_have_one_decimal_mark(offline):
    offline.create(v=NUMBER, d=nullable(decimal(9, 3)))
    offline.refuse(offline.write("a.ndjson", '{"v":1,"d":"1.500"}\n{"v":1,"d":"9,5"}'), says=["row 2", "--decimal-mark"])
    offline.ingest("a.ndjson", "--decimal-mark", ",")
    offline.ingest(offline.write("b.ndjson", '{"v":"1.500"}\n{"v":"9,5"}'))
    assert offline.columns() == {"v": [1, 1, 1500, 9.5], "d": [1500, Decimal("9.5"), None, None]}


def test_missing_words_are_null_except_in_strings(offline):
    words = ["null", "NA", "-", "#N/A", "None", "."]
    file = offline.write("a.csv", "v,s\n1.5,x\n" + "".join(f"{word},{word}\n" for word in [*words, "\\N", "-999"]))
    offline.run("create", "s", "--from", file)
    offline.ingest(file, "--null", "-999")
    offline.ingest(offline.write("r.csv", '"v","s"\n1,NA\n2,"NA"\n'))
    assert offline.columns() == {"v": [1.5, *[None] * 8, 1, 2], "s": ["x", *words, None, None, None, "NA"]}


@pytest.mark.parametrize("cells", [["9.5", "#DIV/0!", "11"], ["9.5", "#DIV/0!", "#DIV/0!"], ["2025-03-04 09:30", "#DIV/0!", "2025-03-05 09:30"]])
def test_one_odd_cell_never_makes_a_column_text(offline, cells):
    file = offline.write("a.csv", "id,v\n" + "".join(f"1,{cell}\n" for cell in cells))
    error = offline.run("create", "s", "--from", file, fails=True)[1]
    assert all(part in error for part in ('column "v"', "#DIV/0!", "--null", "--column-type"))
    assert offline.infer(file, "--null", "#DIV/0!")["v"] in ("double", "date-time")
    assert offline.infer(file, "--column-type", "v=string", "--column-type", "id=epoch-ms") == {"id": "epoch-ms", "v": "string"}


def test_codes_stay_text(offline):
    columns = {
        "a": ["00123", "45678", "90123"],
        "b": ["912828100", "12345E108", "912828200"],
        "c": ["7203", "6758", "130A"],
        "tenor": ["1M", "3M", "1Y"],
        "CUSIP": ["912828100", "912828200", "912828300"],
        "version": ["1.1", "1.10", "1.2"],
        "ric": ["7203.T", "6758.T", "9984.T"],
    }
    file = offline.write("a.csv", "\n".join(map(",".join, [columns, *zip(*columns.values(), strict=True)])).replace("00123", '="00123"'))
    assert offline.run("create", "s", "--from", file)[1].count("declared as a string") >= 6
    offline.ingest(file)
    assert offline.columns() == columns


def test_strings_become_decimals_with_room_unless_that_makes_two_equal(offline):
    offline.run("create", "s", "--from", offline.write("a.ndjson", '{"px":"0.50","v":"1.1"}\n{"px":"10.125","v":"1.10"}\n'))
    offline.ingest("a.ndjson", offline.write("b.ndjson", '{"px":"0.00000001"}'))
    assert offline.columns() == {"px": [Decimal("0.5"), Decimal("10.125"), Decimal("1e-8")], "v": ["1.1", "1.10", None]}


@pytest.mark.parametrize("text, option, values", [
    ("v\n25/03/14\n25/03/17\n", ["--time-format", "%y/%m/%d"], [date(2025, 3, 14), date(2025, 3, 17)]),
    ("v\n14-03-25\n17-03-25\n", ["--time-format", "%d-%m-%y"], [date(2025, 3, 14), date(2025, 3, 17)]),
    ("v\n12/31/69\n1/2/70\n1/2/25\n", ["--first-year", "1950"], [date(1969, 12, 31), date(1970, 1, 2), date(2025, 1, 2)]),
    ("v\n110'165\n109'310\n", ["--decimal-mark", "."], [110165, 109310]),
    ("d\tv\n14.03.2025\t58.590\n17.03.2025\t997\n", ["--decimal-mark", ","], [58590, 997]),
    ("d\tv\n14.03.2025\t1,085\n17.03.2025\t1\n", ["--decimal-mark", ","], [1.085, 1]),
    ("v\nND\nND\nND\n997\n58590\n", ["--null", "ND"], [None, None, None, 997, 58590]),
    ("v\n#REF!\n#NUM!\n#NUM!\n997\n58590\n", ["--null", "#REF!", "--null", "#NUM!"], [None, None, None, 997, 58590]),
    ('{"v":"9.5"}\n' * 9 + '{"v":"halted"}', ["--null", "halted"], [*[Decimal("9.5")] * 9, None]),
    ("k,v,w\nBP,1,2\nTotal,55,\n", ["--header-line", "1"], [1, 55]),
])  # fmt: skip
def test_second_reading_is_settled_by_an_option(offline, text, option, values):
    file = offline.write("a", text)
    with pytest.raises(AssertionError, match=option[0]):
        offline.run("create", "t", "--from", file)
        offline.run("ingest", "t", file)
    offline.run("create", "s", "--from", file, *option)
    offline.ingest(file, *option)
    assert offline.columns()["v"] == values


def test_spellings_with_one_reading_need_no_option(offline):
    columns = {
        "short": (["14/03/25", "17/03/25"], [date(2025, 3, 14), date(2025, 3, 17)]),
        "named": (["14 Sept 2025", "Sept 17, 2025"], [date(2025, 9, 14), date(2025, 9, 17)]),
        "kdb": (["2025.03.04D09:30:00.000000000", "2025.03.14D16:00:00"], TIMES),
        "swiss": (["110'165", "3'750"], [110165, 3750]),
        "krona": (["58 590,50 kr", "997,00 kr"], [58590.5, 997]),
        "account balance": (["$1,234.50", "$-"], [1234.5, 0]),
        "volume": (["997K", "58M"], [997_000, 58_000_000]),
    }
    file = offline.write("a.csv", "\n".join(map(";".join, [columns, *zip(*(cells for cells, _ in columns.values()), strict=True)])))
    offline.run("create", "s", "--from", file)
    offline.ingest(file)
    assert offline.columns() == {name: values for name, (_, values) in columns.items()}


def test_minute_stamp_is_no_epoch_number(offline):
    offline.create(v={"type": "integer", "format": "epoch-ms"})
    offline.refuse(offline.write("a.csv", "v\n202503040930\n"), says=["1976", "--time-format"])
    offline.ingest("a.csv", "--time-format", "%Y%m%d%H%M")
    assert offline.columns() == {"v": [TIMES[0].timestamp() * 1000]}


def test_rows_above_a_wider_line_are_no_title(offline):
    assert "--header-line" in offline.run("schema", "--source", offline.write("a.csv", "k,v\nA,1\nB,2\nC,x,y\nD,4,z\n"), fails=True)[1]


def test_last_row_that_may_be_a_total_is_refused(offline):
    offline.create(name=STRING, v=INTEGER)
    offline.refuse(offline.write("a.csv", "name,v\nTotal,1\nShell,2\nTotal,3\n"), says=["--skip-lines 4", "--header-line 1"])
    offline.ingest("a.csv", "--skip-lines", "4")
    offline.ingest("a.csv", "--header-line", "1", "--skip-lines", "2-3", "--again")
    assert offline.columns() == {"name": ["Total", "Shell", "Total"], "v": [1, 2, 3]}


def test_single_column_keeps_its_decimal_commas(offline):
    offline.run("create", "s", "--from", offline.write("a.csv", "v\n9,5\n10,25\n"))
    offline.ingest("a.csv")
    assert offline.columns() == {"v": [9.5, 10.25]}


def test_repeated_and_missing_names_are_numbered(offline):
    assert list(offline.infer(offline.write("a.csv", "Price,,Price,3M,\n1.5,EUR,2.5,4,\n"))) == ["Price", "column_2", "Price_2", "3M"]


def test_columns_of_several_tickers_get_both_labels(offline):
    file = offline.write("a.csv", "Price,Close,Close,Open\nTicker,A,B,A\nDatetime,,,\n2025-03-04 09:30:00,1.5,2.5,1\n")
    assert list(offline.infer(file)) == ["Datetime", "Close_A", "Close_B", "Open_A"]


def test_text_that_is_malformed_in_its_encoding_is_refused(offline):
    offline.create(id=INTEGER, note=STRING)
    csv, ndjson = "id,note\n1,a{}b\n", '{{"id":1,"note":"a{}b"}}\n'
    for text in csv, ndjson:
        offline.refuse(offline.write("a", text.format("\ud800").encode("utf-16", "surrogatepass")), says=["malformed in its encoding"])
    offline.refuse(offline.write("b", b"id,note\n1,a\x81 b\n"), "--encoding", "shift_jis", says=["malformed in its encoding"])
    offline.ingest(offline.write("c", csv.format("\ufffd").encode()))
    offline.ingest(offline.write("d", csv.format("\U0001f600").encode("utf-16")))
    assert offline.columns()["note"] == ["a\ufffdb", "a\U0001f600b"]
