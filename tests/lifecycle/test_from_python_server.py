"""Restores a stream that the Python reference server wrote, and continues it.

The stream has every column type, two logs and an unpublished row. After the restore, the official client, DuckDB and
PyIceberg must read the published rows unchanged, then a gap in the offsets, then the new rows.
"""

import asyncio
import json
import shutil
import subprocess

from harness.lake import duck, metadata_file, static_table
from harness.schemas import schema
from harness.server import Adapter, Server
from support.settings import BINARY, BROKER_ADAPTER, REFERENCE_ADAPTER

BROKER = Adapter(BROKER_ADAPTER)
REFERENCE = Adapter(REFERENCE_ADAPTER)
N = ["null"]

FIRST = schema(id={"type": "integer"}, old={"type": "string"})
SECOND = schema(
    id={"type": "integer"},
    small={"type": ["integer", "null"], "format": "int32"},
    price={"type": "number"},
    f={"type": ["number", "null"], "format": "float"},
    ok={"type": ["boolean", "null"]},
    name={"type": ["string", "null"]},
    h={"type": ["string", "null"], "contentEncoding": "base16"},
    x={"type": ["string", "null"], "contentEncoding": "base64", "format": "bytes4"},
    p={"type": ["object", "null"], "properties": {"a": {"type": ["integer", "null"]}, "b": {"type": ["array", "null"], "items": {"type": "number"}}}},
    m={"type": ["object", "null"], "additionalProperties": {"type": ["string", "null"]}},
    l={"type": ["array", "null"], "items": {"type": ["object", "null"], "properties": {"z": {"type": ["integer", "null"]}}}},
)


def row(i):
    return {
        "id": i, "small": None if i % 9 == 0 else -i, "price": i / 3, "f": None if i % 4 == 0 else i / 8, "ok": i % 2 == 0,
        "name": None if i % 5 == 0 else "ä😀" + str(i), "h": "00ff" * (i % 3), "x": None if i % 3 else "AAECAw==",
        "p": None if i % 4 == 1 else {"a": i, "b": [i / 2, 0.5]}, "m": None if i % 4 == 2 else {f"k{i}": "v", "n": None},
        "l": None if i % 4 == 3 else [{"z": i}, None],
    }  # fmt: skip


def check(condition, what):
    if not condition:
        raise AssertionError(what)


async def replay(port, start, count):
    """Returns `count` frames from offset `start`, as sent on the wire."""
    uri = f"ws://127.0.0.1:{port}/r"
    command = [BINARY, "subscribe", uri, "--offset", str(start), "--limit", str(count)]
    process = await asyncio.create_subprocess_exec(*command, stdout=subprocess.PIPE)
    out, _ = await asyncio.wait_for(process.communicate(), 60)
    return out.decode().splitlines()


async def publish(port, rows):
    import streamcast as sc

    async with sc.publish(f"ws://127.0.0.1:{port}/r") as pub:
        return await pub.send_many(rows)


async def write_with_python_server(scratch, prefix):
    """Writes the stream with the Python server. Returns the frames of the published rows of its second log."""
    stream = {"name": "r", "schema": FIRST, "durable": True, "published": f"file://{prefix}", "max_replay": None}
    server = Server(REFERENCE, scratch / "theirs", {"streams": [stream]})
    await server.start()
    await publish(server.port, [{"id": i, "old": f"o{i}"} for i in range(1, 21)])
    await server.stop()
    path = scratch / "second.json"
    path.write_text(json.dumps(SECOND))
    REFERENCE.call("migrate", "--root", str(server.root), "--stream", "r", "--schema", str(path))
    stream["schema"] = SECOND
    await server.start()
    await publish(server.port, [row(i) for i in range(21, 41)])
    await server.stop()
    REFERENCE.call("publish", "--root", str(server.root), "--stream", "r")
    await server.start()
    sent = await replay(server.port, 21, 20)
    await publish(server.port, [row(41)])
    await server.stop()
    home = server.root / "r"
    shutil.copytree(home / "r.metadata", prefix / "r" / "r.metadata")
    for copy in home.glob("r.m*.*"):
        if copy.is_file():
            shutil.copy(copy, prefix / "r")
    return sent


async def restore_from_server_root(scratch):
    """Restore refuses a Python server's root that is in use or has unpublished rows, and `create` refuses to write there."""
    server = Server(REFERENCE, scratch / "own", {"streams": [{"name": "r", "schema": FIRST, "durable": True}]})
    (scratch / "first.json").write_text(json.dumps(FIRST))
    restore = ["restore", "r", "--published", f"file://{server.root}", "--root", scratch / "taken"]

    def expect_output(what, *arguments):
        done = subprocess.run([BINARY, *arguments], capture_output=True, text=True, timeout=60)
        check(what in done.stdout + done.stderr, f"{what!r} is not in {done}")

    await server.start()
    await publish(server.port, [{"id": i, "old": "o"} for i in range(1, 6)])
    expect_output("[restore_source_in_use]", *restore)
    await server.stop()
    expect_output("has unpublished rows from offset 1 on [restore_unpublished_buffer]", *restore)
    expect_output("[metadata_not_in_journal]", "create", "r", "--schema", scratch / "first.json", "--root", server.root)
    REFERENCE.call("publish", "--root", str(server.root), "--stream", "r")
    expect_output("5 rows", *restore)


async def restore_and_continue(scratch):
    prefix = scratch / "published"
    sent = await write_with_python_server(scratch, prefix)
    restored = subprocess.run([BINARY, "restore", "r", "--published", f"file://{prefix}", "--root", scratch / "ours"], capture_output=True, text=True)
    check(restored.returncode == 0, restored.stderr)
    stream = {"name": "r", "schema": SECOND, "durable": True, "published": f"file://{prefix}", "max_replay": None, "replay_published": True}
    server = Server(BROKER, scratch / "ours", {"streams": [stream]})
    await server.start()
    check(await replay(server.port, 21, 20) == sent, "the rows of the package are not sent as it sent them")
    offsets = list(await publish(server.port, [row(i) for i in range(1, 6)]))
    first = offsets[0]
    check(first > 2**40 and offsets == list(range(first, first + 5)), f"offsets {offsets}")
    check(len(await replay(server.port, 41, 5)) == 5, "a subscriber that had read every old row cannot resume")
    await server.stop()
    BROKER.call("publish", "--root", str(server.root), "--stream", "r")
    await server.start()
    import streamcast as sc

    uri = f"ws://127.0.0.1:{server.port}/r"
    async with sc.connect(uri, offset=1, catch_up=True) as sub:
        got = [await asyncio.wait_for(sub.recv(), 30) for _ in range(45)]
    check([g[0] for g in got] == [*range(1, 41), *offsets], "the client catches up over both logs and the fence")
    await server.stop()
    hint = server.root / "r" / "r.metadata" / "version-hint.text"
    found = json.loads((hint.parent / hint.read_text().strip()).read_text())
    check([log["name"] for log in found["sealed_logs"]] == ["r"] and found["live_log"]["name"] == "r-v2", "logs")
    live = found["live_log"]
    want = [*range(21, 41), *offsets]
    check([r["o"] for r in duck(metadata_file(live), "SELECT litelink_offset o FROM log ORDER BY 1")] == want, "DuckDB")
    table = static_table(live).scan().to_arrow().sort_by("litelink_offset")
    check(table["litelink_offset"].to_pylist() == want and table["id"].to_pylist() == [*range(21, 41), *range(1, 6)], "PyIceberg")
    check(table["p"].to_pylist()[0] is None and table["p"].to_pylist()[1] == {"a": 22, "b": [11.0, 0.5]}, "nested values")
    async with await sc.Stream.snapshot(hint.as_uri()) as snapshot:
        check((await snapshot.scan().read_all()).num_rows == 45, "the official client's snapshot")


def test_restored_stream_continues(tmp_path):
    asyncio.run(restore_and_continue(tmp_path))


def test_python_server_root_is_protected(tmp_path):
    asyncio.run(restore_from_server_root(tmp_path))
