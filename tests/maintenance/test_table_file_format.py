"""Properties of the Parquet files and Iceberg snapshots, as seen by PyArrow and PyIceberg."""

import json
import unittest

import pyarrow as pa
import pyarrow.parquet
from pyiceberg.table import StaticTable
from pyiceberg.table.name_mapping import create_mapping_from_schema

from maintenance.test_offline_commands import call
from support.lake_broker import LakeBroker
from support.lake_commands import call as ask

NUMBER = {"type": "integer"}
NESTED = {
    "key": NUMBER,
    "list": {"type": "array", "items": {"type": "object", "properties": {"a": NUMBER}, "required": ["a"]}},
    "map": {"type": "object", "additionalProperties": NUMBER},
}


def ids(field: pa.Field) -> list[int]:
    """Returns the field ids of `field` and its descendants. A map's entries struct has no id in Iceberg."""
    kind = field.type
    below = [kind.key_field, kind.item_field] if pa.types.is_map(kind) else map(kind.field, range(kind.num_fields))
    return [int(field.metadata[b"PARQUET:field_id"]), *(each for inner in below for each in ids(inner))]


class TableFileFormatTests(unittest.TestCase):
    def test_parquet_files_are_sorted_compressed_and_have_field_ids(self):
        schema = json.dumps({"type": "object", "properties": NESTED, "required": list(NESTED)})
        other = f"[[stream]]\nname = 's'\nschema = '{schema}'\nsort_by = ['key']"
        rows = [{"key": key, "list": [{"a": key}], "map": {"k": key}} for key in (2, 3, 1)]
        with LakeBroker("maintain = false, target_seal_rows = 3, compact_min_files = 3", stream=other) as broker:
            for _ in range(3):
                self.assertEqual(ask(broker, "POST", "/v1/streams/s/entries", {"entries": rows}), 200)
            broker.stop()
            source = broker.home / "rows.ndjson"
            source.write_text("".join(json.dumps(row) + "\n" for row in rows))
            for args in ("maintain",), ("ingest", "s", source):
                call(*args, "--config", broker.config)
            paths = list(broker.root.rglob("*.parquet"))
            self.assertEqual({path.parent for path in paths}, {broker.root / "s/s/published/s/data" / tier for tier in ("sealed", "compacted", "ingested")})
            table = StaticTable.from_metadata(str(broker.root / "s/s/published/s"))
            self.assertEqual(table.name_mapping(), create_mapping_from_schema(table.schema()))
            for path in paths:
                with self.subTest(path), pyarrow.parquet.ParquetFile(path) as file:
                    keys = file.read()["key"].to_pylist()
                    self.assertEqual(keys, sorted(keys))
                    self.assertEqual(sorted(each for field in file.schema_arrow for each in ids(field)), list(range(1, 10)))
                    for chunk in map(file.metadata.row_group(0).column, range(file.metadata.num_columns)):
                        self.assertEqual((chunk.compression, chunk.statistics.has_min_max), ("ZSTD", True), chunk.path_in_schema)

    def test_snapshot_summary_records_offsets_and_table_records_epoch(self):
        with LakeBroker("flush_every_s = 3600") as broker:
            for first in 1, 2:
                broker.publish_to("t", 1)
                broker.stop()
                table = StaticTable.from_metadata(str(broker.table()))
                summary = table.current_snapshot().summary
                self.assertEqual((summary["streamcast.offsets"], table.properties["litelink.issued_through"]), (f"{first}-{first + 1}", str(first)))
                self.assertEqual(json.loads(table.properties["streamcast.owner"])["epoch"], 1, "a restart is no change of owner")
                broker.start()
