"""What a data root and a table on disk hold, read and changed past the broker."""

import io
import json
import sqlite3
from contextlib import closing
from pathlib import Path


def query(database: Path, sql: str) -> list:
    with closing(sqlite3.connect(f"file:{database}?mode=ro", uri=True)) as connection:
        return connection.execute(sql).fetchall()


def execute(database: Path, sql: str, *values) -> list:
    """As `query`, but it may write, and commits."""
    with closing(sqlite3.connect(database)) as connection, connection:
        return connection.execute(sql, values).fetchall()


def below(root: Path) -> dict[str, bytes]:
    """All files by their paths, the temporary ones too."""
    found = {}
    # A write-ahead log before its database: a checkpoint between the two would hide rows the other way round.
    for path in sorted(root.rglob("*"), reverse=True):
        try:
            if path.is_file():
                found[str(path)] = path.read_bytes()
        except FileNotFoundError:
            pass  # it was deleted meanwhile
    return found


def holders(secret: bytes, files: dict[str, bytes]) -> list[str]:
    """The files that hold a text: as bytes, as the catalog spells the bounds of a data file, or as a value in Parquet."""
    import pyarrow.parquet

    found = []
    for name, content in files.items():
        if secret in content or ",".join(map(str, secret[:16])).encode() in content:
            found.append(name)
        # One that is being written may have no more than its beginning.
        elif content.startswith(b"PAR1") and content[4:].endswith(b"PAR1"):
            if secret.decode() in str(pyarrow.parquet.ParquetFile(io.BytesIO(content)).read().to_pydict()):
                found.append(name)
    return found


def properties(table: Path) -> dict:
    """Those of the version that the hint of a table names."""
    version = (table / "metadata/version-hint.text").read_text()
    return json.loads((table / f"metadata/{version}.metadata.json").read_text())["properties"]
