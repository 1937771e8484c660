#!/usr/bin/env python3
"""Files as pyarrow writes them, odd or damaged: `ingest` loads every row as it is, or none."""

import gzip
import io
import json
import os
import struct
import subprocess
import sys
import tempfile
import unittest
from datetime import datetime
from decimal import Decimal
from pathlib import Path

import duckdb
import pyarrow as pa
import pyarrow.feather
import pyarrow.parquet

PROGRAM = os.environ["STREAMCAST_BIN"]
PLAIN = {"i": {"type": "integer"}, "s": {"type": "string"}}
TEXT = {"a": {"type": ["string", "null"]}}
TABLE = pa.table({"i": range(3000), "s": ["a"] * 3000})
CATEGORIES = TABLE.set_column(1, "s", TABLE["s"].dictionary_encode())


def as_stream(table: pa.Table, new=pa.ipc.new_stream) -> bytes:
    out = io.BytesIO()
    with new(out, table.schema) as writer:
        writer.write_table(table)
    return out.getvalue()


def as_parquet(table: pa.Table, **options) -> bytes:
    out = io.BytesIO()
    pyarrow.parquet.write_table(table, out, **options)
    return out.getvalue()


def one_column_many_times(count: int, name: bytes) -> bytes:
    """A stream whose schema has one field, and names it again and again."""
    message = struct.pack("<I5H2xiIHBx", 16, 10, 12, 8, 10, 4, 12, 16, 4, 1)
    schema = struct.pack(f"<4HiII{count}I", 8, 8, 0, 4, 8, 4, count, *range(4 * count + 12, 12, -4))
    field = struct.pack("<6HiIIB3x2HiI", 12, 16, 4, 0, 12, 8, 12, 20, 12, 5, 4, 4, 4, len(name)) + name + b"\0"
    head = message + schema + field
    head += bytes(-len(head) % 8)
    return struct.pack("<iI", -1, len(head)) + head


def ingest(properties: dict, source: bytes, *options: str) -> tuple[subprocess.CompletedProcess, list[dict]]:
    """What the command says of a file for a new stream, and the rows of that afterwards."""
    with tempfile.TemporaryDirectory(prefix="sources-") as directory:
        home = Path(directory)
        required = [name for name, column in properties.items() if "null" not in column["type"]]
        (home / "schema.json").write_text(json.dumps({"type": "object", "properties": properties, "required": required}))
        (home / "source").write_bytes(source)
        subprocess.run([PROGRAM, "create", "t", "--schema", "schema.json"], cwd=home, capture_output=True, check=True)
        done = subprocess.run([PROGRAM, "ingest", "t", "source", *options], cwd=home, capture_output=True, text=True)
        files = home.rglob("ingested/*.parquet")
        return done, [row for file in files for row in pyarrow.parquet.read_table(file, columns=list(properties)).to_pylist()]


class Sources(unittest.TestCase):
    def loads(self, properties: dict, source: bytes, table: pa.Table, *options: str) -> None:
        done, rows = ingest(properties, source, *options)
        self.assertEqual(done.returncode, 0, done.stderr)
        self.assertEqual(rows, table.to_pylist())

    def is_refused(self, properties: dict, source: bytes, words: str, *options: str) -> None:
        done, rows = ingest(properties, source, *options)
        self.assertEqual((done.returncode > 0, len(rows)), (True, 0), done.stderr)
        self.assertIn(words, done.stderr)

    def test_checksums_of_pages_are_compared(self):
        out = io.BytesIO()
        pyarrow.parquet.write_table(TABLE, out, compression="none", use_dictionary=False, write_page_checksum=True)
        source = bytearray(out.getvalue())
        self.loads(PLAIN, source, TABLE)
        source[5000] ^= 1
        self.is_refused(PLAIN, source, "checksum")

    def test_no_rows_of_parquet_are_left_out(self):
        source = as_parquet(pa.table({"a": ["x", "y"]}), use_dictionary=False, write_page_checksum=True)
        # In Thrift: the values of the page, before their encoding; the rows of the file, before its row groups.
        for sound, damaged in (b"\x1c\x15\x04\x15\x00", b"\x1c\x15\x02\x15\x00"), (b"\x16\x04\x19\x1c\x19", b"\x16\x00\x19\x1c\x19"):
            with self.subTest(sound):
                self.assertEqual(source.count(sound), 1)
                self.is_refused(TEXT, source.replace(sound, damaged), "are to have 2 rows")

    def test_a_column_of_json_is_held_to_utf8_like_any_text(self):
        def documents(text: bytes) -> pa.Array:
            return pa.ExtensionArray.from_storage(pa.json_(), pa.array([None, text]).view(pa.string()))

        self.loads(TEXT, as_parquet(pa.table({"a": documents('"é"'.encode())})), pa.table({"a": [None, '"é"']}))
        latin, lists = documents(b'"\xe9"'), {"a": {"type": "array", "items": TEXT["a"]}}
        for properties, column in (TEXT, latin), (lists, pa.ListArray.from_arrays([0, 2], latin)):
            with self.subTest(properties):
                self.is_refused(properties, as_parquet(pa.table({"a": column})), "UTF8")

    def test_nothing_behind_the_end_of_a_stream_is_left_out(self):
        for table in (TABLE, CATEGORIES):
            self.loads(PLAIN, as_stream(table), TABLE)
            self.is_refused(PLAIN, as_stream(table[:1000]) + as_stream(table[1000:]), "behind the end of its stream")

    def test_a_batch_with_dictionaries_is_not_believed_how_long_it_is(self):
        length = list(pa.ipc.MessageReader.open_stream(as_stream(CATEGORIES)))[-1].body.size
        sound, flipped = (number.to_bytes(8, "little") for number in (length, length | 1 << 50))
        for new, words in (pa.ipc.new_stream, "ends inside of the message"), (pa.ipc.new_file, "footer is damaged"):
            with self.subTest(words):
                self.is_refused(PLAIN, as_stream(CATEGORIES, new).replace(sound, flipped), words)

    def test_a_batch_of_nulls_is_not_believed_any_number_of_rows(self):
        properties, table = {"n": {"type": ["integer", "null"]}}, pa.table({"n": pa.nulls(3000)})
        self.loads(properties, as_stream(table), table)
        sound, claimed = (number.to_bytes(8, "little") for number in (3000, 1 << 60))
        self.is_refused(properties, as_stream(table).replace(sound, claimed), "a batch of over")

    def test_a_small_schema_does_not_become_a_huge_one(self):
        self.is_refused(PLAIN, one_column_many_times(1, b"n"), 'has no column "n"')
        self.is_refused(PLAIN, one_column_many_times(200, b"n" * 100_000), "size too large")

    def test_what_lists_that_are_null_hide_does_not_count(self):
        properties = {"l": {"type": ["array", "null"], "items": {"type": "number"}}}
        for kind in (pa.list_(pa.float64(), 2), pa.list_view(pa.float64()), pa.large_list_view(pa.float64())):
            table = pa.table({"l": pa.array([[1, 2], None, [3, 4]], kind)})
            self.loads(properties, as_stream(table), table)
            self.is_refused(properties, as_stream(pa.table({"l": pa.array([None, [1, None]], kind)})), "row 2 ")

    def test_compressed_dictionaries_are_refused_with_a_way_out(self):
        out = io.BytesIO()
        pyarrow.feather.write_feather(CATEGORIES, out, compression="lz4")
        self.is_refused(PLAIN, out.getvalue(), "or as parquet")

    def test_moments_as_spark_writes_them_do_not_wrap_around(self):
        def written(last: datetime) -> bytes:
            return as_parquet(pa.table({"a": [None] * 3000 + [last]}), use_deprecated_int96_timestamps=True, row_group_size=1600)

        early = pa.table({"a": [None] * 3000 + ["1700-01-01 00:00:00.000001000"]})
        self.loads(TEXT, written(datetime(1700, 1, 1, microsecond=1)), early)
        for last in (datetime(9999, 12, 31), datetime(1, 1, 1)):
            self.is_refused(TEXT, written(last), "write it in microseconds")

    def test_an_interval_does_not_lose_its_months_or_turn_negative(self):
        def written(interval: str) -> bytes:
            with tempfile.TemporaryDirectory(prefix="sources-") as directory:
                duckdb.sql(f"COPY (SELECT INTERVAL '{interval}' AS a) TO '{directory}/a.parquet'")
                return Path(directory, "a.parquet").read_bytes()

        self.loads(TEXT, written("3 days"), pa.table({"a": ["3 days"]}))
        self.is_refused(TEXT, written("1 month 3 days"), "an interval with months")
        self.is_refused(TEXT, written("597 hours"), "over 596 hours")

    def test_runs_and_durations_are_not_rounded(self):
        integers, numbers = ({"a": {"type": word}} for word in ("integer", "number"))
        whole, half = (pa.table({"a": pa.RunEndEncodedArray.from_arrays([2], [value])}) for value in (1.0, 1.5))
        self.loads(integers, as_stream(whole), pa.table({"a": [1, 1]}))
        self.is_refused(integers, as_stream(half), "no equal")
        self.is_refused(numbers, as_stream(pa.table({"a": pa.array([2**53 + 1], pa.duration("ns"))})), "no equal")

    def test_a_duration_that_has_no_text_is_refused(self):
        self.loads(TEXT, as_stream(pa.table({"a": pa.array([90, None], pa.duration("s"))})), pa.table({"a": ["PT90S", None]}))
        for value, unit in (2**62, "s"), (-(2**63), "ms"):
            with self.subTest(unit):
                self.is_refused(TEXT, as_stream(pa.table({"a": pa.array([1, value], pa.duration(unit))})), "too long")

    def test_decimals_keep_the_digits_beyond_their_precision(self):
        texts = ["99.99", "199.98", "-199.98"]
        decimals = pa.array(map(Decimal, texts), pa.decimal128(5, 2)).view(pa.decimal128(4, 2))
        table = pa.table({"a": texts, "n": list(map(float, texts))})
        self.loads(TEXT | {"n": {"type": "number"}}, as_stream(pa.table({"a": decimals, "n": decimals})), table)

    def test_moments_of_a_zone_with_a_name_become_text_in_utc(self):
        table = pa.table({"a": pa.array([1_767_225_600], pa.timestamp("s", "Europe/Berlin"))})
        self.loads(TEXT, as_stream(table), pa.table({"a": ["2026-01-01 00:00:00Z"]}))

    def test_integers_of_csv_may_have_a_fraction_that_is_zero(self):
        properties = {"a": {"type": ["integer", "null"]}}
        table = pa.table({"a": [10, None, -(2**53) - 1, 7]})
        self.loads(properties, b"a\n10.0\n\n-9007199254740993.00\n7\n", table, "--format", "csv")
        self.is_refused(properties, b"a\n1.0\n1.05\n", "row 2 ", "--format", "csv")
        self.is_refused(properties, b"a\n1.0\n.\n", "string '.'", "--format", "csv")

    def test_what_pandas_writes_unasked_is_refused_with_a_way_out(self):
        self.is_refused(PLAIN, b",i,s\n0,1,a\n", "index=False", "--format", "csv")
        self.is_refused(PLAIN, as_stream(TABLE.append_column("__index_level_0__", TABLE["i"])), "index=False")
        self.is_refused(PLAIN, gzip.compress(b"i,s\n1,a\n"), "unpack it")
        out = io.BytesIO()
        pyarrow.feather.write_feather(pa.table({"a": pa.nulls(2), "i": [1, 2]}), out)
        self.is_refused(TEXT | {"i": PLAIN["i"]}, out.getvalue(), "the type null; write it uncompressed")

    def test_no_more_rows_are_passed_over_than_there_are(self):
        self.loads(PLAIN, as_stream(TABLE), TABLE[:0], "--skip-rows", "3000")
        self.is_refused(PLAIN, as_stream(TABLE), "the files have 3000 rows", "--skip-rows", "3001")


if __name__ == "__main__":
    result = unittest.main(exit=False).result
    failed = len(result.failures) + len(result.errors)
    print(f"{result.testsRun - failed} passed, {failed} failed, 0 skipped")
    sys.exit(failed > 0)
