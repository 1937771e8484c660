"""The lifecycle of a stream whose tables are in an S3 bucket: publish, migrate, lose the data root, restore, retire.

The official client reads the bucket between the steps. Streams also move to and from the Python reference server.
"""

import asyncio
import json
import os
import shutil
import subprocess
import uuid

import pytest

from harness.server import Adapter, Server, StartFailed
from support import s3
from support.disks import copy_root
from support.settings import BINARY, BROKER_ADAPTER, REFERENCE_ADAPTER

BROKER = Adapter(BROKER_ADAPTER)
REFERENCE = Adapter(REFERENCE_ADAPTER)
A = {"type": "object", "properties": {"id": {"type": "integer"}, "price": {"type": "number"}}, "required": ["id", "price"]}
B = {"type": "object", "properties": {"id": {"type": "integer"}, "extra": {"type": ["string", "null"]}}, "required": ["id"]}
FENCE = 1 << 40
#: The bucket prefix of the running test.
prefix = None


def check(condition, what):
    if not condition:
        raise AssertionError(what)


def call(*arguments, step=None):
    """Runs the binary. With `step`, a first attempt is killed at that failpoint."""
    arguments = [BINARY, *map(str, arguments)]
    if step:
        subprocess.run(arguments, env=os.environ | {"STREAMCAST_STEPS": str(step)}, capture_output=True, timeout=120)
    done = subprocess.run(arguments, capture_output=True, text=True, timeout=120)
    check(done.returncode == 0, f"{arguments[1:]} ended with {done.returncode}: {done.stderr[-500:]}")


def serve(adapter, root, schema, **more):
    stream = {"name": "r", "schema": schema, "durable": True, "published": f"{prefix}/pre", "max_replay": None, "replay_published": True}
    stream |= more
    return Server(adapter, root, {"streams": [stream]})


async def publish(server, rows):
    import streamcast as sc

    async with sc.publish(f"ws://127.0.0.1:{server.port}/r") as pub:
        return list(await pub.send_many(rows))


async def snapshot():
    """The (offset, id) pairs that the official client reads from the bucket."""
    import streamcast as sc

    async with await sc.Stream.snapshot(f"{prefix}/pre/r/r.metadata/version-hint.text") as found:
        table = await found.scan().read_all()
    return list(zip(table["litelink_offset"].to_pylist(), table["id"].to_pylist()))


async def replay(server, start, count, catch_up=True):
    import streamcast as sc

    async with sc.connect(f"ws://127.0.0.1:{server.port}/r", offset=start, catch_up=catch_up) as sub:
        return [(got[0], got[2]["id"]) for got in [await asyncio.wait_for(sub.recv(), 60) for _ in range(count)]]


async def full_lifecycle(scratch, step):
    root = scratch / "root"
    server = serve(BROKER, root, A)
    await server.start()
    await publish(server, [{"id": i, "price": i / 2} for i in range(1, 41)])
    await server.stop()
    call("flush", "r", "--root", root, step=step)
    want = [(i, i) for i in range(1, 41)]
    check(await snapshot() == want, "the bucket after the first publish")
    path = scratch / "b.json"
    path.write_text(json.dumps(B))
    call("migrate", "r", "--schema", path, "--root", root, step=step)
    server = serve(BROKER, root, B)
    await server.start()
    await publish(server, [{"id": i, "extra": "x"} for i in range(41, 61)])
    check(await replay(server, 1, 60) == [(i, i) for i in range(1, 61)], "catching up over the migration")
    await server.stop()
    call("flush", "r", "--root", root, step=step)
    want = [(i, i) for i in range(1, 61)]
    check(await snapshot() == want, "the bucket after the migration")
    shutil.rmtree(root)
    call("restore", "r", "--published", f"{prefix}/pre", "--root", root, step=step)
    server = serve(BROKER, root, B, replay_published=False)
    await server.start()
    check(await replay(server, 1, 60) == want, "catching up after the restore")
    check(await replay(server, 41, 20, catch_up=False) == want[40:], "the end of the log is back on this machine")
    new = await publish(server, [{"id": 61}, {"id": 62}])
    check(new == [61, 62], f"new offsets {new}")
    await server.stop()
    call("retire", "r", "--yes", "--root", root, step=step)
    want += list(zip(new, (61, 62)))
    check(await snapshot() == want, "the bucket after the end")
    shutil.rmtree(root)
    call("restore", "r", "--published", f"{prefix}/pre/r", "--revive", "--root", root)
    server = serve(BROKER, root, B)
    await server.start()
    check(await publish(server, [{"id": 63}]) == [new[-1] + 1], "a revived stream goes on where it ended")
    await server.stop()
    call("flush", "r", "--root", root)
    check(await snapshot() == [*want, (new[-1] + 1, 63)], "the bucket after the revival")


async def restore_from_python_server(scratch):
    server = serve(REFERENCE, scratch / "theirs", A)
    await server.start()
    await publish(server, [{"id": i, "price": i / 2} for i in range(1, 31)])
    await server.stop()
    REFERENCE.call("publish", "--root", str(server.root), "--stream", "r")
    want = [(i, i) for i in range(1, 31)]
    check(await snapshot() == want, "the bucket of the package")
    root = scratch / "taken"
    call("restore", "r", "--published", f"{prefix}/pre", "--root", root)
    server = serve(BROKER, root, A)
    await server.start()
    check(await replay(server, 1, 30) == want, "the rows of the package")
    new = await publish(server, [{"id": 31, "price": 0.5}])
    check(new[0] == 31 + FENCE, f"new offset {new}")
    await server.stop()
    call("flush", "r", "--root", root)
    check(await snapshot() == [*want, (new[0], 31)], "the bucket with rows of both")


async def restore_into_python_server(scratch):
    """The Python server restores a table only if its columns and sort order exactly match the stream metadata."""
    import streamcast as sc

    blob = {"type": ["string", "null"], "contentEncoding": "base16"}
    nested = {
        "p": {"type": ["object", "null"], "properties": {"h": blob}},
        "l": {"type": ["array", "null"], "items": blob},
        "m": {"type": ["object", "null"], "additionalProperties": blob},
    }
    server = serve(BROKER, scratch / "root", B | {"properties": B["properties"] | nested}, sort_by=["extra", "id"])
    await server.start()
    await publish(server, [{"id": 1, "extra": "z"}, {"id": 2, "extra": "a"}])
    await server.stop()
    call("flush", "r", "--root", server.root)
    taken = await asyncio.to_thread(sc.Stream.restore, "r", root=scratch / "theirs", published=f"{prefix}/pre")
    try:
        check(await taken.send({"id": 3}) == 3 + FENCE, "the package goes on behind what was given out")
    finally:
        await taken.aclose()


async def restore_twice(scratch):
    """A second restore does not reuse the offsets issued after the first, and the earlier data roots are fenced."""
    roots = [scratch / name for name in ("first", "second", "third")]
    server = serve(BROKER, roots[0], A)
    await server.start()
    await publish(server, [{"id": i, "price": i / 2} for i in range(1, 11)])
    await server.stop()
    call("flush", "r", "--root", roots[0])
    offsets = []
    for root in roots[1:]:
        call("restore", "r", "--published", f"{prefix}/pre", "--take-over", "--yes", "--root", root)
        server = serve(BROKER, root, A)
        await server.start()
        offsets += await publish(server, [{"id": 100 + len(offsets), "price": 0.5}])
        if root != roots[-1]:
            server.kill()
    check(offsets == [11, 11 + FENCE], f"offsets after each loss: {offsets}")
    await server.stop()
    call("flush", "r", "--root", roots[2])
    want = [(i, i) for i in range(1, 11)] + [(offsets[1], 101)]
    check(await snapshot() == want, "the bucket after the second loss")
    rows = scratch / "rows.ndjson"
    rows.write_text('{"id": 7, "price": 7}\n')
    for root in roots[:2]:
        refused = subprocess.run([BINARY, "ingest", "r", rows, "--root", root], capture_output=True, text=True, timeout=120)
        check(refused.returncode != 0, f"{root} writes into the table of another")
        check(f"belongs to the data root {roots[2]}" in refused.stderr, refused.stderr[-500:])
    check(await snapshot() == want, "the bucket after the others came back")


async def catch_up_from_bucket(scratch):
    """A subscriber that is beyond the replay limit catches up from the bucket and then receives live rows."""
    import streamcast as sc

    server = serve(BROKER, scratch / "root", A, max_replay=5, replay_published=False)
    await server.start()
    await publish(server, [{"id": i, "price": i / 2} for i in range(1, 41)])
    await server.stop()
    call("flush", "r", "--evict", "--root", server.root)
    await server.start()
    await publish(server, [{"id": i, "price": i / 2} for i in range(41, 44)])
    uri = f"ws://127.0.0.1:{server.port}/r"
    try:
        async with sc.connect(uri, offset=1):
            check(False, "what lies only in the bucket was replayed")
    except sc.NotReplayable:
        pass
    async with sc.connect(uri, offset=1, catch_up=True) as sub:
        found = [(got[0], got[2]["id"]) for got in [await asyncio.wait_for(sub.recv(), 60) for _ in range(43)]]
        check(found == [(i, i) for i in range(1, 44)], f"catching up: {found}")
        await publish(server, [{"id": 44, "price": 1.0}])
        check((await asyncio.wait_for(sub.recv(), 60))[0] == 44, "the first live row")
    await server.stop()


async def stale_backup(scratch):
    """A backup of the data root is refused if the bucket has newer rows."""
    server, backup = serve(BROKER, scratch / "root", A), scratch / "backup"
    for number in (1, 2):
        await server.start()
        check(await publish(server, [{"id": number, "price": 0.5}]) == [number], "the next offset")
        await server.stop()
        call("flush", "r", "--root", server.root)
        if number == 1:
            copy_root(server.root, backup)
    shutil.rmtree(server.root)
    shutil.copytree(backup, server.root)
    try:
        await server.start()
    except StartFailed as refused:
        return check("[stale_data_root]" in str(refused), refused)
    await server.stop()
    check(False, "offset 2 would have been given out again")


def run_to_failpoint(step, *arguments):
    """Runs the binary with STREAMCAST_STEPS set to `step`. Returns its exit status and the failpoints that it printed."""
    environment = os.environ | {"STREAMCAST_STEPS": str(step)}
    done = subprocess.run([BINARY, *map(str, arguments)], env=environment, capture_output=True, text=True, timeout=120)
    return done.returncode, [line.split(": ", 1)[1] for line in done.stderr.splitlines() if line.startswith("step ")]


async def abandoned_restore(scratch):
    """A broker that starts on a partly restored data root keeps the rows that it accepts."""
    server = serve(BROKER, scratch / "lost", A)
    await server.start()
    await publish(server, [{"id": i, "price": 0.5} for i in range(1, 6)])
    await server.stop()
    call("flush", "r", "--root", server.root)
    restore = ["restore", "r", "--published", f"{prefix}/pre", "--root"]
    code, names = run_to_failpoint("print", *restore, scratch / "whole")
    check(code == 0 and "catalog updated" in names, f"{code}, {names}")
    root, schema = scratch / "half", scratch / "a.json"
    schema.write_text(json.dumps(A))
    call("create", "r", "--schema", schema, "--root", root)
    code, _ = run_to_failpoint(names.index("catalog updated") + 1, *restore, root)
    check(code == -9, f"it ended with {code}")
    server = Server(BROKER, root, {"streams": [{"name": "r", "schema": A, "durable": True, "max_replay": None}]})
    await server.start()
    new = await publish(server, [{"id": i, "price": 0.5} for i in range(6, 11)])
    # The journal drops flushed rows every ten seconds.
    await asyncio.sleep(12)
    found = await replay(server, new[0], 5)
    check(found == list(zip(new, range(6, 11))), f"the rows behind the restore: {found}")
    await server.stop()


async def interrupted_retirement(scratch):
    """A retirement that is interrupted at any failpoint and rerun can be revived from the bucket alone."""
    for step in range(1, 100):
        root, published = scratch / f"root{step}", f"{prefix}/p{step}"
        server = serve(BROKER, root, A, published=published)
        await server.start()
        new = await publish(server, [{"id": i, "price": 0.5} for i in range(3)])
        await server.stop()
        code, _ = run_to_failpoint(step, "retire", "r", "--yes", "--root", root)
        if code == 0:
            check(step > 3, f"there are {step - 1} steps")
            return
        call("retire", "r", "--yes", "--root", root)
        shutil.rmtree(root)
        call("restore", "r", "--published", published, "--revive", "--root", root)
        server = serve(BROKER, root, A, published=published)
        await server.start()
        check(await publish(server, [{"id": 3, "price": 0.5}]) == [new[-1] + 1], f"it goes on after step {step}")
        await server.stop()
    check(False, "it never ends")


@pytest.fixture(autouse=True)
def bucket(monkeypatch):
    """Points the AWS environment at the shared S3 server and gives the test a prefix of its own."""
    global prefix
    prefix = f"s3://tables/{uuid.uuid4().hex}"
    for name, value in s3.shared().environment().items():
        monkeypatch.setenv(name, value)


@pytest.mark.parametrize("failpoint", [None, 3, 8])
def test_full_lifecycle(failpoint, tmp_path):
    asyncio.run(full_lifecycle(tmp_path, failpoint))


@pytest.mark.parametrize(
    "scenario",
    [
        restore_from_python_server,
        restore_into_python_server,
        restore_twice,
        catch_up_from_bucket,
        stale_backup,
        abandoned_restore,
        interrupted_retirement,
    ],
)
def test_scenario(scenario, tmp_path):
    asyncio.run(scenario(tmp_path))
