"""Reads Iceberg tables with DuckDB (by metadata file or by directory) and with PyIceberg."""


import duckdb

from harness.lake import with_iceberg

# DuckDB's Avro reader aborts the process on invalid input, so a failure here may be a crash.


def connect(s3: dict | None = None) -> duckdb.DuckDBPyConnection:
    """Returns a DuckDB connection with the Iceberg extension and, if given, S3 credentials."""
    db = with_iceberg(*(["httpfs"] if s3 else []))
    if s3:
        db.execute(f"""CREATE SECRET (TYPE s3, KEY_ID '{s3["access_key"]}', SECRET '{s3["secret_key"]}',
            ENDPOINT '{s3["endpoint"].removeprefix("http://")}', URL_STYLE 'path', USE_SSL false,
            REGION 'us-east-1')""")
    return db


def canonical(value: dict) -> dict:
    """Normalizes a row's map column to a dict; each reader represents maps differently."""
    value = dict(value)
    tags = value.get("tags")
    if isinstance(tags, list):
        value["tags"] = dict(tags)
    elif isinstance(tags, dict) and set(tags) == {"key", "value"} and isinstance(tags["key"], list):
        value["tags"] = dict(zip(tags["key"], tags["value"]))
    return value


def by_duckdb(db, what: str, extra: str = "") -> list[dict]:
    cursor = db.execute(f"SELECT * FROM iceberg_scan('{what}'{extra}) ORDER BY litelink_offset")
    names = [column[0] for column in cursor.description]
    return [canonical(dict(zip(names, values))) for values in cursor.fetchall()]


def by_pyiceberg(metadata: str, properties: dict | None = None) -> list[dict]:
    from pyiceberg.table import StaticTable

    table = StaticTable.from_metadata(metadata, properties or {})
    found = table.scan().to_arrow().sort_by("litelink_offset").to_pylist()
    return [canonical(value) for value in found]
