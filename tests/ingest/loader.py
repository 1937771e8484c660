"""Runs `create`, `schema` and `ingest` in a directory, and reads the loaded rows from the Iceberg table."""

import json
import subprocess
from pathlib import Path

import pyarrow as pa
from pyiceberg.table import StaticTable

from support.settings import BINARY

INTEGER, NUMBER, STRING = ({"type": name} for name in ("integer", "number", "string"))
DATE_TIME = {"type": "string", "format": "date-time"}


def epoch(unit: str) -> dict:
    return {"type": "integer", "format": f"epoch-{unit}"}


def decimal(precision: int, scale: int) -> dict:
    return {"type": "string", "format": f"decimal({precision},{scale})"}


def nullable(spec: dict) -> dict:
    return spec | {"type": [spec["type"], "null"]}


class Loader:
    """Works on the stream `s` in the data root `root`, with or without a broker."""

    def __init__(self, home: Path, root: Path):
        self.home, self.root = home, root

    def run(self, *args, given: bytes = b"", fails: bool = False) -> tuple[str, str]:
        """Returns standard output and standard error."""
        location = [] if args[0] == "schema" else ["--root", self.root]
        done = subprocess.run([BINARY, *args, *location], cwd=self.home, input=given, capture_output=True, timeout=60)
        assert (done.returncode != 0) == fails, done.stdout + done.stderr
        return done.stdout.decode(), done.stderr.decode()

    def write(self, name: str, content: bytes | str) -> str:
        (self.home / name).write_bytes(content.encode() if isinstance(content, str) else content)
        return name

    def create(self, **columns: dict) -> None:
        required = [name for name, spec in columns.items() if "null" not in spec["type"]]
        schema = json.dumps({"type": "object", "properties": columns, "required": required})
        self.run("create", "s", "--schema", self.write("schema.json", schema))

    def ingest(self, *args, **options) -> str:
        """Returns the warnings."""
        return self.run("ingest", "s", *args, **options)[1]

    def refuse(self, *args, says: list[str], **options) -> None:
        error = self.ingest(*args, fails=True, **options)
        assert all(part in error for part in ["nothing was loaded", *says]), error

    def infer(self, *args, **options) -> dict[str, str]:
        """Returns the format or else the type of each inferred column."""
        columns = json.loads(self.run("schema", "--source", *args, **options)[0])["properties"]
        name = lambda spec: spec["type"] if isinstance(spec["type"], str) else spec["type"][0]
        return {column: spec.get("format") or name(spec) for column, spec in columns.items()}

    def table(self) -> pa.Table:
        location = json.loads(self.run("flush", "s", "--json")[0])["table"]
        rows = StaticTable.from_metadata(location).scan().to_arrow()
        return rows.sort_by("litelink_offset").drop_columns(["litelink_offset", "streamcast_ts"])

    def columns(self) -> dict[str, list]:
        return self.table().to_pydict()
