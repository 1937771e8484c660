"""Streams with unusual names, columns and sizes either work through to their tables or are rejected at creation."""

import asyncio
import json
import subprocess
from urllib.parse import quote

from harness.lake import duck, metadata_file, static_table
from harness.schemas import schema
from harness.server import Adapter, Server
from support.settings import BINARY, BROKER_ADAPTER


def nested(levels):
    column = {"type": "integer"}
    for _ in range(levels):
        column = {"type": ["array", "null"], "items": column}
    return schema(d=column)


TEXT, NUMBER = {"type": ["string", "null"]}, {"type": ["integer", "null"]}
STREAMS = {
    "é 😀 stream.v2": (
        schema(**{"ключ": NUMBER, "a b": TEXT, "x.y": NUMBER, "select": NUMBER, "中'`": TEXT}),
        [{"ключ": i, "a b": "\u0000;--", "x.y": i, "select": 1, "中'`": "z"} for i in range(50)],
    ),
    "wide": (
        schema(**{f"c{i}": NUMBER if i % 2 else TEXT for i in range(1000)}),
        [{f"c{i}": (i if i % 2 else f"s{i}") for i in range(0, 1000, 3)} for _ in range(20)],
    ),
    "large": (schema(s={"type": "string"}), [{"s": "x" * (1 << 20)}, {"s": "\u0000ä" * 1000}, {"s": ""}]),
    "nothing": (schema(i=NUMBER), [{}, {"i": None}]),
    "deep": (nested(20), [{"d": None}, {"d": []}]),
    "silent": (schema(i=NUMBER), []),
}


def check(condition, what):
    if not condition:
        raise AssertionError(what)


async def publish_migrate_and_read(scratch):
    import streamcast as sc

    streams = [{"name": name, "schema": spec, "durable": True, "max_replay": None} for name, (spec, _) in STREAMS.items()]
    options = {"streams": streams, "transport_max_bytes": 4 << 20}
    server = Server(Adapter(BROKER_ADAPTER), scratch / "root", options)
    await server.start()
    for name, (_, rows) in STREAMS.items():
        async with sc.publish(f"ws://127.0.0.1:{server.port}/{quote(name, safe='')}", max_size=8 << 20) as pub:
            for row in rows:
                await pub.send(row)
    await server.stop()
    for name, (spec, rows) in STREAMS.items():
        done = subprocess.run([BINARY, "flush", name, "--evict", "--root", server.root], capture_output=True, text=True)
        check(done.returncode == 0, f"{name}: {done.stderr}")
        wider = scratch / "wider.json"
        wider.write_text(json.dumps({**spec, "properties": spec["properties"] | {"new": TEXT}}))
        done = subprocess.run([BINARY, "migrate", name, "--schema", wider, "--root", server.root], capture_output=True, text=True)
        check(done.returncode == 0, f"{name}: {done.stderr}")
        hint = server.root / name / f"{name}.metadata" / "version-hint.text"
        sealed = json.loads((hint.parent / hint.read_text()).read_text())["sealed_logs"][0]
        check(duck(metadata_file(sealed), "SELECT count(*) n FROM log")[0]["n"] == len(rows), f"{name}: rows")
        table = static_table(sealed).scan().to_arrow().sort_by("litelink_offset").to_pylist()
        for got, row in zip(table, rows, strict=True):
            check(all(got[key] == row.get(key) for key in spec["properties"]), f"{name}: {str(row)[:200]}")
        async with await sc.Stream.snapshot(hint.as_uri()) as snapshot:
            check((await snapshot.scan().read_all()).num_rows == len(rows), f"{name}: the official client's snapshot")


def test_unusual_streams_reach_their_tables(tmp_path):
    asyncio.run(publish_migrate_and_read(tmp_path))


def test_too_deeply_nested_schema_is_rejected(tmp_path):
    deep = tmp_path / "deep.json"
    deep.write_text(json.dumps(nested(60)))
    done = subprocess.run([BINARY, "create", "deeper", "--schema", deep, "--root", tmp_path / "other"], capture_output=True, text=True)
    check(done.returncode == 2 and "levels" in done.stderr, f"60 levels: {done.returncode} {done.stderr}")
