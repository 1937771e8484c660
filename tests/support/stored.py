"""What a data root and a table on disk hold, read and changed past the broker."""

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


def properties(table: Path) -> dict:
    """Those of the version that the hint of a table names."""
    version = (table / "metadata/version-hint.text").read_text()
    return json.loads((table / f"metadata/{version}.metadata.json").read_text())["properties"]
