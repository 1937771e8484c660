"""`ingest` with unusual or corrupt Parquet, Arrow and CSV files: it loads every row unchanged, or none."""

import io
import json
import lzma
import struct
import subprocess
import tempfile
import unittest
from datetime import datetime
from decimal import Decimal
from pathlib import Path

import duckdb
import pyarrow as pa
import pyarrow.feather
import pyarrow.parquet

from support.settings import BINARY

PLAIN = {"i": {"type": "integer"}, "s": {"type": "string"}}
TEXT = {"a": {"type": ["string", "null"]}}
TABLE = pa.table({"i": range(3000), "s": ["a"] * 3000})
CATEGORIES = TABLE.set_column(1, "s", TABLE["s"].dictionary_encode())


def as_stream(table: pa.Table, new=pa.ipc.new_stream) -> bytes:
    out = io.BytesIO()
    with new(out, table.schema) as writer:
        writer.write_table(table)
    return out.getvalue()


def as_feather(table: pa.Table, compression: str) -> bytes:
    out = io.BytesIO()
    pyarrow.feather.write_feather(table, out, compression=compression)
    return out.getvalue()


def as_parquet(table: pa.Table, **options) -> bytes:
    out = io.BytesIO()
    pyarrow.parquet.write_table(table, out, **options)
    return out.getvalue()


def one_column_many_times(count: int, name: bytes) -> bytes:
    """An Arrow stream whose schema references the same field `count` times."""
    message = struct.pack("<I5H2xiIHBx", 16, 10, 12, 8, 10, 4, 12, 16, 4, 1)
    schema = struct.pack(f"<4HiII{count}I", 8, 8, 0, 4, 8, 4, count, *range(4 * count + 12, 12, -4))
    field = struct.pack("<6HiIIB3x2HiI", 12, 16, 4, 0, 12, 8, 12, 20, 12, 5, 4, 4, 4, len(name)) + name + b"\0"
    head = message + schema + field
    head += bytes(-len(head) % 8)
    return struct.pack("<iI", -1, len(head)) + head


def ingest(properties: dict, source: bytes, *options: str) -> tuple[subprocess.CompletedProcess, list[dict]]:
    """Ingests `source` into a new stream. Returns the finished process and the rows that were loaded."""
    with tempfile.TemporaryDirectory(prefix="sources-") as directory:
        home = Path(directory)
        required = [name for name, column in properties.items() if "null" not in column["type"]]
        (home / "schema.json").write_text(json.dumps({"type": "object", "properties": properties, "required": required}))
        (home / "source").write_bytes(source)
        subprocess.run([BINARY, "create", "t", "--schema", "schema.json"], cwd=home, capture_output=True, check=True)
        done = subprocess.run([BINARY, "ingest", "t", "source", *options], cwd=home, capture_output=True, text=True)
        files = home.rglob("ingested/*.parquet")
        return done, [row for file in files for row in pyarrow.parquet.read_table(file, columns=list(properties)).to_pylist()]


class IngestFormats(unittest.TestCase):
    def assert_loaded(self, properties: dict, source: bytes, table: pa.Table, *options: str) -> None:
        done, rows = ingest(properties, source, *options)
        self.assertEqual(done.returncode, 0, done.stderr)
        self.assertEqual(rows, table.to_pylist())

    def assert_rejected(self, properties: dict, source: bytes, args: str, *options: str) -> None:
        done, rows = ingest(properties, source, *options)
        self.assertEqual((done.returncode > 0, len(rows)), (True, 0), done.stderr)
        self.assertIn(args, done.stderr)

    def test_page_checksums_are_verified(self):
        out = io.BytesIO()
        pyarrow.parquet.write_table(TABLE, out, compression="none", use_dictionary=False, write_page_checksum=True)
        source = bytearray(out.getvalue())
        self.assert_loaded(PLAIN, source, TABLE)
        source[5000] ^= 1
        self.assert_rejected(PLAIN, source, "checksum")

    def test_parquet_row_count_mismatch_is_rejected(self):
        source = as_parquet(pa.table({"a": ["x", "y"]}), use_dictionary=False, write_page_checksum=True, data_page_version="1.0")
        # Thrift bytes of the page's value count and of the file's row count.
        for valid, corrupt in (b"\x1c\x15\x04\x15\x00", b"\x1c\x15\x02\x15\x00"), (b"\x16\x04\x19\x1c\x19", b"\x16\x00\x19\x1c\x19"):
            with self.subTest(valid):
                self.assertEqual(source.count(valid), 1)
                self.assert_rejected(TEXT, source.replace(valid, corrupt), "the footer declares 2 rows")

    def test_json_column_must_be_utf8(self):
        def documents(text: bytes) -> pa.Array:
            return pa.ExtensionArray.from_storage(pa.json_(), pa.array([None, text]).view(pa.string()))

        self.assert_loaded(TEXT, as_parquet(pa.table({"a": documents('"é"'.encode())})), pa.table({"a": [None, '"é"']}))
        latin, lists = documents(b'"\xe9"'), {"a": {"type": "array", "items": TEXT["a"]}}
        for properties, column in (TEXT, latin), (lists, pa.ListArray.from_arrays([0, 2], latin)):
            with self.subTest(properties):
                self.assert_rejected(properties, as_parquet(pa.table({"a": column})), "UTF-8")

    def test_data_after_end_of_arrow_stream_is_rejected(self):
        for table in (TABLE, CATEGORIES):
            self.assert_loaded(PLAIN, as_stream(table), TABLE)
            self.assert_rejected(PLAIN, as_stream(table[:1000]) + as_stream(table[1000:]), "[ingest_concatenated_streams]")

    def test_corrupt_dictionary_batch_length_is_rejected(self):
        length = list(pa.ipc.MessageReader.open_stream(as_stream(CATEGORIES)))[-1].body.size
        valid, flipped = (number.to_bytes(8, "little") for number in (length, length | 1 << 50))
        for new, args in (pa.ipc.new_stream, "truncated Arrow message"), (pa.ipc.new_file, "corrupt Arrow footer"):
            with self.subTest(args):
                self.assert_rejected(PLAIN, as_stream(CATEGORIES, new).replace(valid, flipped), args)

    def test_huge_null_batch_is_rejected(self):
        properties, table = {"n": {"type": ["integer", "null"]}}, pa.table({"n": pa.nulls(3000)})
        self.assert_loaded(properties, as_stream(table), table)
        valid, claimed = (number.to_bytes(8, "little") for number in (3000, 1 << 60))
        self.assert_rejected(properties, as_stream(table).replace(valid, claimed), "a batch has over")

    def test_schema_expansion_is_bounded(self):
        self.assert_rejected(PLAIN, one_column_many_times(1, b"n"), 'has no column "n"')
        self.assert_rejected(PLAIN, one_column_many_times(200, b"n" * 100_000), "size too large")

    def test_values_under_null_lists_are_ignored(self):
        properties = {"l": {"type": ["array", "null"], "items": {"type": "number"}}}
        for kind in (pa.list_(pa.float64(), 2), pa.list_view(pa.float64()), pa.large_list_view(pa.float64())):
            table = pa.table({"l": pa.array([[1, 2], None, [3, 4]], kind)})
            self.assert_loaded(properties, as_stream(table), table)
            self.assert_rejected(properties, as_stream(pa.table({"l": pa.array([None, [1, None]], kind)})), "row 2 ")

    def test_compressed_dictionaries_and_null_columns_are_loaded(self):
        nulls = pa.table({"a": pa.nulls(2), "i": [1, 2]})
        for compression in ("lz4", "zstd"):
            with self.subTest(compression):
                self.assert_loaded(PLAIN, as_feather(CATEGORIES, compression), TABLE)
                self.assert_loaded(TEXT | {"i": PLAIN["i"]}, as_feather(nulls, compression), nulls)

    def test_huge_uncompressed_length_is_rejected(self):
        valid, flipped = (number.to_bytes(8, "little") for number in (8 * 3000, 1 << 60))
        for compression in ("lz4", "zstd"):
            with self.subTest(compression):
                self.assert_rejected(PLAIN, as_feather(TABLE, compression).replace(valid, flipped), "[ingest_batch_too_large]")

    def test_int96_timestamps_do_not_overflow(self):
        def written(last: datetime) -> bytes:
            return as_parquet(pa.table({"a": [None] * 3000 + [last]}), use_deprecated_int96_timestamps=True, row_group_size=1600)

        early = pa.table({"a": [None] * 3000 + ["1700-01-01 00:00:00.000001000"]})
        self.assert_loaded(TEXT, written(datetime(1700, 1, 1, microsecond=1)), early)
        for last in (datetime(9999, 12, 31), datetime(1, 1, 1)):
            self.assert_rejected(TEXT, written(last), "Write it in microseconds")

    def test_an_interval_does_not_lose_its_months_or_turn_negative(self):
        def written(interval: str) -> bytes:
            with tempfile.TemporaryDirectory(prefix="sources-") as directory:
                duckdb.sql(f"COPY (SELECT INTERVAL '{interval}' AS a) TO '{directory}/a.parquet'")
                return Path(directory, "a.parquet").read_bytes()

        self.assert_loaded(TEXT, written("3 days"), pa.table({"a": ["3 days"]}))
        self.assert_rejected(TEXT, written("1 month 3 days"), "an interval with months")
        self.assert_rejected(TEXT, written("597 hours"), "over 596 hours")

    def test_runs_and_durations_are_not_rounded(self):
        integers, numbers = ({"a": {"type": word}} for word in ("integer", "number"))
        whole, half = (pa.table({"a": pa.RunEndEncodedArray.from_arrays([2], [value])}) for value in (1.0, 1.5))
        self.assert_loaded(integers, as_stream(whole), pa.table({"a": [1, 1]}))
        self.assert_rejected(integers, as_stream(half), "no exact representation")
        self.assert_rejected(numbers, as_stream(pa.table({"a": pa.array([2**53 + 1], pa.duration("ns"))})), "nanoseconds")

    def test_a_duration_that_has_no_text_is_refused(self):
        self.assert_loaded(TEXT, as_stream(pa.table({"a": pa.array([90, None], pa.duration("s"))})), pa.table({"a": ["PT90S", None]}))
        for value, unit in (2**62, "s"), (-(2**63), "ms"):
            with self.subTest(unit):
                self.assert_rejected(TEXT, as_stream(pa.table({"a": pa.array([1, value], pa.duration(unit))})), "too long")

    def test_decimals_keep_the_digits_beyond_their_precision(self):
        texts = ["99.99", "199.98", "-199.98"]
        decimals = pa.array(map(Decimal, texts), pa.decimal128(5, 2)).view(pa.decimal128(4, 2))
        table = pa.table({"a": texts, "n": list(map(float, texts))})
        self.assert_loaded(TEXT | {"n": {"type": "number"}}, as_stream(pa.table({"a": decimals, "n": decimals})), table)

    def test_zoned_timestamps_become_utc_text(self):
        table = pa.table({"a": pa.array([1_767_225_600], pa.timestamp("s", "Europe/Berlin"))})
        self.assert_loaded(TEXT, as_stream(table), pa.table({"a": ["2026-01-01 00:00:00Z"]}))

    def test_integers_of_csv_may_have_a_fraction_that_is_zero(self):
        properties = {"a": {"type": ["integer", "null"]}}
        table = pa.table({"a": [10, None, -(2**53) - 1, 7]})
        self.assert_loaded(properties, b"a\n10.0\n\n-9007199254740993.00\n7\n", table, "--format", "csv")
        self.assert_rejected(properties, b"a\n1.0\n1.05\n", "row 2 ", "--format", "csv")
        self.assert_rejected(properties, b"a\n1.0\n1..\n", "(value: 1..)", "--format", "csv")

    def test_unknown_compression_is_rejected(self):
        self.assert_rejected(PLAIN, lzma.compress(b"i,s\n1,a\n"), "[ingest_format_unknown]")

    def test_skip_rows_beyond_the_end_is_rejected(self):
        self.assert_loaded(PLAIN, as_stream(TABLE), TABLE[:0], "--skip-rows", "3000")
        self.assert_rejected(PLAIN, as_stream(TABLE), "the files have 3000 rows", "--skip-rows", "3001")
