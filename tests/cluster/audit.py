"""The checks at the end of a fault test, on a healed cluster."""

import asyncio
import os
from pathlib import Path

import duckdb
import pyarrow.parquet

from cluster.clients import Load, eventually, note
from cluster.ledger import Rows, without_nulls
from support import s3, table_readers
from support.cluster import BUCKET, Cluster, Node


async def audit(load: Load) -> None:
    """Stops the load and runs all checks on its stream."""
    cluster, ledger = load.cluster, load.ledger
    await erase_a_row_that_files_hold(load)
    last = await load.stop()
    note(f"{load.stream}: the load has stopped")
    rows, markers = await read_by_http(load, last)
    ledger.verify(rows, markers)
    for node in cluster.nodes:
        assert_same(rows, await replay(load, node, last), f"{load.stream}: the replay on {node.name}")

    async def is_purged() -> bool:
        erasures = (await load.request("GET", f"{load.path}/erasures"))["erasures"]
        return all(erasure["purgedAt"] for erasure in erasures)

    await eventually(is_purged, f"{load.stream}: an erasure is not purged", 0.5)
    note(f"{load.stream}: all erasures are purged")
    logs = (await load.request("POST", "/v1/admin/show", {"stream": load.stream}))["logs"]
    assert len(logs) == 1 + load.migrations, f"{load.stream} has {len(logs)} logs after {load.migrations} migrations"
    tables = await eventually(lambda: asyncio.to_thread(read_tables, cluster, logs, last), f"{load.stream}: the tables lack offset {last}", 0.5)
    found = [row for table in tables for row in table]
    by_offset = {row.pop("litelink_offset"): (row.pop("streamcast_ts"), without_nulls(row)) for row in found}
    assert len(by_offset) == len(found), f"{load.stream}: an offset has two rows in the tables"
    assert_same(rows, by_offset, f"{load.stream}: DuckDB")

    # Followers remove their copies independently of the leader's `purgedAt`.
    texts, files = [row["text"] for row in load.secrets], []

    def is_clean() -> bool:
        files[:] = files_with(cluster, texts)
        return not files

    try:
        await eventually(lambda: asyncio.to_thread(is_clean), f"{load.stream}: purged text remains", 0.5)
    except AssertionError as error:
        raise AssertionError(f"{error}: {files}") from None
    counts = f"{len(ledger.acknowledged)} acknowledged to raw clients, {ledger.sent['outbox']} from the outbox"
    note(f"{load.stream}: passed with {len(rows)} rows ({counts}), {len(markers)} erasures, {len(logs)} logs")


async def erase_a_row_that_files_hold(load: Load) -> None:
    """Shows that the search for purged text finds a row before its erasure."""
    inserted = await load.insert_secret("control")
    text = load.ledger.acknowledged[inserted["offset"]]["text"]
    await eventually(lambda: asyncio.to_thread(files_with, load.cluster, [text]), f"no file holds {text}")
    await load.erase(inserted)


def assert_same(expected: Rows, found: Rows, reader: str) -> None:
    different = sorted(offset for offset in expected.keys() | found.keys() if expected.get(offset) != found.get(offset))
    assert not different, f"{reader} differs at offsets {different[:20]}: {found.get(different[0])} instead of {expected.get(different[0])}"


async def read_by_http(load: Load, last: int) -> tuple[Rows, list[int]]:
    """Returns the rows and the offsets of the erasure markers, up to the offset `last`."""
    rows, markers, start = {}, [], "offset=0"
    while last not in rows:
        page = await load.request("GET", f"{load.path}/entries?{start}")
        rows |= {entry["offset"]: (entry["ts"], without_nulls(entry["entry"])) for entry in page["entries"]}
        markers += [marker["offset"] for marker in page.get("erasures", [])]
        assert last in rows or page["cursor"] != page["head"], f"{load.stream} ends before offset {last}"
        start = f"after={page['cursor']}"
    # A frame that its publisher gave up on can still arrive later.
    return {offset: value for offset, value in rows.items() if offset <= last}, markers


async def replay(load: Load, node: Node, last: int) -> Rows:
    rows = {}

    async def work(socket, _greeting) -> None:
        while last not in rows:
            offset, stamp, row = await load.receive(socket)
            rows[offset] = stamp, without_nulls(row)

    async def attempt() -> bool:
        await load.session(node, f"?offset={max(rows, default=0) + 1}", work)
        return last in rows

    await eventually(attempt, f"{load.stream}: the replay on {node.name} is incomplete")
    return rows


def read_tables(cluster: Cluster, logs: list[dict], last: int) -> list[list[dict]] | None:
    """The rows up to the offset `last` in each log's Iceberg table, or None if that is not yet published."""
    client, tables = cluster.store.client(), []
    with table_readers.connect({"endpoint": cluster.store.endpoint, "access_key": s3.ACCESS_KEY, "secret_key": s3.SECRET_KEY}) as db:
        for log in logs:
            try:
                hint = client.get_object(Bucket=BUCKET, Key=log["table"].removeprefix(f"s3://{BUCKET}/") + "/metadata/version-hint.text")
                version = hint["Body"].read().decode().strip().removesuffix(".metadata.json")
                rows = table_readers.by_duckdb(db, f"{log['table']}/metadata/{version}.metadata.json")
            except (client.exceptions.NoSuchKey, duckdb.IOException) as error:
                # Snapshots expire within seconds here, and their files are deleted.
                note(f"cannot read {log['table']}: {error}")
                return None
            tables.append([row for row in rows if row["litelink_offset"] <= last])
    return tables if any(row["litelink_offset"] == last for table in tables for row in table) else None


def files_with(cluster: Cluster, texts: list[str]) -> list[str]:
    """The files in all data roots that contain one of the texts. Parquet files are also decompressed."""
    found = []
    for path in (Path(directory, name) for node in cluster.nodes for directory, _, names in os.walk(node.root) for name in names):
        try:
            data = path.read_bytes() if path.is_file() else b""
        except FileNotFoundError:
            continue
        if data.startswith(b"PAR1") and data.endswith(b"PAR1") and len(data) > 8:
            data += str(pyarrow.parquet.ParquetFile(pyarrow.BufferReader(data)).read().to_pydict()).encode()
        found += [f"{path} has {text}" for text in texts if text.encode() in data]
    return found
