"""Reads and modifies the files of a data root or table directly, bypassing the broker."""

import io
import json
import sqlite3
from contextlib import closing
from pathlib import Path


def query(database: Path, sql: str) -> list:
    with closing(sqlite3.connect(f"file:{database}?mode=ro", uri=True)) as connection:
        return connection.execute(sql).fetchall()


def execute(database: Path, sql: str, *values) -> list:
    """Runs a statement that may write, and commits it."""
    with closing(sqlite3.connect(database)) as connection, connection:
        return connection.execute(sql, values).fetchall()


def read_files(root: Path) -> dict[str, bytes]:
    """Returns the contents of all files below `root`, temporary files included, keyed by path."""
    found = {}
    # Read each WAL before its database. In the other order, a checkpoint between the two reads would hide rows.
    for path in sorted(root.rglob("*"), reverse=True):
        try:
            if path.is_file():
                found[str(path)] = path.read_bytes()
        except FileNotFoundError:
            pass  # deleted since the listing
    return found


def files_containing(secret: bytes, files: dict[str, bytes]) -> list[str]:
    """Returns the files that contain `secret`: as raw bytes, as a column bound in the catalog, or as a Parquet value."""
    import pyarrow.parquet

    found = []
    for name, content in files.items():
        if secret in content or ",".join(map(str, secret[:16])).encode() in content:
            found.append(name)
        # A file that is still being written has no footer yet.
        elif content.startswith(b"PAR1") and content[4:].endswith(b"PAR1"):
            if secret.decode() in str(pyarrow.parquet.ParquetFile(io.BytesIO(content)).read().to_pydict()):
                found.append(name)
    return found


def properties(table: Path) -> dict:
    """Returns the properties of the table's current metadata version."""
    version = (table / "metadata/version-hint.text").read_text()
    return json.loads((table / f"metadata/{version}.metadata.json").read_text())["properties"]
