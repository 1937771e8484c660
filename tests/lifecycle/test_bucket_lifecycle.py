#!/usr/bin/env python3
"""The life of a stream whose tables are in a bucket: captured, migrated, trimmed, lost with its machine, restored.

A real S3 server. The broker captures and publishes; the stream is migrated; the data root is deleted; the stream is
restored from the bucket on an empty one and goes on; in between the official client reads it from the bucket alone.
Then the same for a stream that the Python package captured in the bucket, and the other way round. Commands are killed at
some of their steps.
"""

import asyncio
import json
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

HERE = Path(__file__).resolve().parent
sys.path[:0] = [str(HERE.parent / "conformance"), str(HERE.parent / "support")]
sys.dont_write_bytecode = True

import s3  # noqa: E402
from harness.server import Adapter, Server, StartFailed  # noqa: E402

PROGRAM = os.environ["STREAMCAST_BIN"]
OURS = Adapter(str(HERE.parent / "conformance" / "adapter"))
THEIRS = Adapter(str(HERE.parent / "conformance" / "adapter_reference.py"))
A = {"type": "object", "properties": {"id": {"type": "integer"}, "price": {"type": "number"}}, "required": ["id", "price"]}
B = {"type": "object", "properties": {"id": {"type": "integer"}, "extra": {"type": ["string", "null"]}}, "required": ["id"]}
FENCE = 1 << 40
#: The part of the bucket that the present scene has for itself.
place = None


def check(condition, what):
    if not condition:
        raise AssertionError(what)


def call(*arguments, step=None):
    """Runs the program; with `step` it is killed after that many steps, if it has so many, and run again."""
    arguments = [PROGRAM, *map(str, arguments)]
    if step:
        subprocess.run(arguments, env=os.environ | {"STREAMCAST_STEPS": str(step)}, capture_output=True, timeout=120)
    done = subprocess.run(arguments, capture_output=True, text=True, timeout=120)
    check(done.returncode == 0, f"{arguments[1:]} ended with {done.returncode}: {done.stderr[-500:]}")


def serve(adapter, root, schema, **more):
    stream = {"name": "r", "schema": schema, "durable": True, "published": f"{place}/pre", "max_replay": None, "replay_published": True}
    stream |= more
    return Server(adapter, root, {"streams": [stream]})


async def publish(server, rows):
    import streamcast as sc

    async with sc.publish(f"ws://127.0.0.1:{server.port}/r") as pub:
        return list(await pub.send_many(rows))


async def snapshot():
    """Offsets and ids as the official client reads them from the bucket."""
    import streamcast as sc

    async with await sc.Stream.snapshot(f"{place}/pre/r/r.metadata/version-hint.text") as found:
        table = await found.scan().read_all()
    return list(zip(table["litelink_offset"].to_pylist(), table["id"].to_pylist()))


async def replay(server, start, count, catch_up=True):
    import streamcast as sc

    async with sc.connect(f"ws://127.0.0.1:{server.port}/r", offset=start, catch_up=catch_up) as sub:
        return [(got[0], got[2]["id"]) for got in [await asyncio.wait_for(sub.recv(), 60) for _ in range(count)]]


async def ours(scratch, step):
    root = scratch / "root"
    server = serve(OURS, root, A)
    await server.start()
    await publish(server, [{"id": i, "price": i / 2} for i in range(1, 41)])
    await server.stop()
    call("flush", "r", "--root", root, step=step)
    want = [(i, i) for i in range(1, 41)]
    check(await snapshot() == want, "the bucket after the first publish")
    path = scratch / "b.json"
    path.write_text(json.dumps(B))
    call("migrate", "r", "--schema", path, "--root", root, step=step)
    server = serve(OURS, root, B)
    await server.start()
    await publish(server, [{"id": i, "extra": "x"} for i in range(41, 61)])
    check(await replay(server, 1, 60) == [(i, i) for i in range(1, 61)], "catching up over the migration")
    await server.stop()
    call("flush", "r", "--root", root, step=step)
    want = [(i, i) for i in range(1, 61)]
    check(await snapshot() == want, "the bucket after the migration")
    shutil.rmtree(root)
    call("restore", "r", "--published", f"{place}/pre", "--root", root, step=step)
    server = serve(OURS, root, B, replay_published=False)
    await server.start()
    check(await replay(server, 1, 60) == want, "catching up after the restore")
    check(await replay(server, 41, 20, catch_up=False) == want[40:], "the end of the log is back on this machine")
    new = await publish(server, [{"id": 61}, {"id": 62}])
    # A restore that was cut off may have left offsets out already.
    check(new[0] in ([61 + FENCE, 61 + 2 * FENCE] if step else [61 + FENCE]) and new[1] == new[0] + 1, f"new offsets {new}")
    await server.stop()
    call("retire", "r", "--root", root, step=step)
    want += list(zip(new, (61, 62)))
    check(await snapshot() == want, "the bucket after the end")
    shutil.rmtree(root)
    call("restore", "r", "--published", f"{place}/pre/r", "--revive", "--root", root)
    server = serve(OURS, root, B)
    await server.start()
    check(await publish(server, [{"id": 63}]) == [new[-1] + 1], "a revived stream goes on where it ended")
    await server.stop()
    call("flush", "r", "--root", root)
    check(await snapshot() == [*want, (new[-1] + 1, 63)], "the bucket after the revival")


async def theirs(scratch):
    server = serve(THEIRS, scratch / "theirs", A)
    await server.start()
    await publish(server, [{"id": i, "price": i / 2} for i in range(1, 31)])
    await server.stop()
    THEIRS.call("publish", "--root", str(server.root), "--stream", "r")
    want = [(i, i) for i in range(1, 31)]
    check(await snapshot() == want, "the bucket of the package")
    root = scratch / "taken"
    call("restore", "r", "--published", f"{place}/pre", "--root", root)
    server = serve(OURS, root, A)
    await server.start()
    check(await replay(server, 1, 30) == want, "the rows of the package")
    new = await publish(server, [{"id": 31, "price": 0.5}])
    check(new[0] == 31 + FENCE, f"new offset {new}")
    await server.stop()
    call("flush", "r", "--root", root)
    check(await snapshot() == [*want, (new[0], 31)], "the bucket with rows of both")


async def given_back(scratch):
    """The Python package takes a table only if its recorded columns and order are exactly those of the document."""
    import streamcast as sc

    blob = {"type": ["string", "null"], "contentEncoding": "base16"}
    nested = {
        "p": {"type": ["object", "null"], "properties": {"h": blob}},
        "l": {"type": ["array", "null"], "items": blob},
        "m": {"type": ["object", "null"], "additionalProperties": blob},
    }
    server = serve(OURS, scratch / "root", B | {"properties": B["properties"] | nested}, sort_by=["extra", "id"])
    await server.start()
    await publish(server, [{"id": 1, "extra": "z"}, {"id": 2, "extra": "a"}])
    await server.stop()
    call("flush", "r", "--root", server.root)
    taken = await asyncio.to_thread(sc.Stream.restore, "r", root=scratch / "theirs", published=f"{place}/pre")
    try:
        check(await taken.send({"id": 3}) == 3 + FENCE, "the package goes on behind what was given out")
    finally:
        await taken.aclose()


async def lost_again(scratch):
    """What a restored broker gave out is not given out again when it is lost as well. Those before it write no more."""
    roots = [scratch / name for name in ("first", "second", "third")]
    server = serve(OURS, roots[0], A)
    await server.start()
    await publish(server, [{"id": i, "price": i / 2} for i in range(1, 11)])
    await server.stop()
    call("flush", "r", "--root", roots[0])
    offsets = []
    for root in roots[1:]:
        call("restore", "r", "--published", f"{place}/pre", "--root", root)
        server = serve(OURS, root, A)
        await server.start()
        offsets += await publish(server, [{"id": 100 + len(offsets), "price": 0.5}])
        if root != roots[-1]:
            server.kill()
    check(offsets == [11 + FENCE, 11 + 2 * FENCE], f"offsets after each loss: {offsets}")
    await server.stop()
    call("flush", "r", "--root", roots[2])
    want = [(i, i) for i in range(1, 11)] + [(offsets[1], 101)]
    check(await snapshot() == want, "the bucket after the second loss")
    rows = scratch / "rows.ndjson"
    rows.write_text('{"id": 7, "price": 7}\n')
    for root in roots[:2]:
        refused = subprocess.run([PROGRAM, "ingest", "r", rows, "--root", root], capture_output=True, text=True, timeout=120)
        check(refused.returncode != 0, f"{root} writes into the table of another")
        check(f"belongs to the data root {roots[2]}" in refused.stderr, refused.stderr[-500:])
    check(await snapshot() == want, "the bucket after the others came back")


async def behind(scratch):
    """A consumer that is further behind than the broker replays reads the bucket, and then what comes."""
    import streamcast as sc

    server = serve(OURS, scratch / "root", A, max_replay=5, replay_published=False)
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


async def put_back(scratch):
    """A backup of the data root serves while the bucket has nothing newer, and takes no row once it has."""
    server, backup = serve(OURS, scratch / "root", A), scratch / "backup"
    for number in (1, 2):
        await server.start()
        check(await publish(server, [{"id": number, "price": 0.5}]) == [number], "the next offset")
        await server.stop()
        call("flush", "r", "--root", server.root)
        if number == 1:
            shutil.copytree(server.root, backup)
        shutil.rmtree(server.root)
        shutil.copytree(backup, server.root)
    try:
        await server.start()
    except StartFailed as refused:
        return check("older copy" in str(refused), refused)
    await server.stop()
    check(False, "offset 2 would have been given out again")


def cut_off(step, *arguments):
    """Runs the program until it has done so many steps, or to its end; how it ended and the names of the steps if it prints them."""
    environment = os.environ | {"STREAMCAST_STEPS": str(step)}
    done = subprocess.run([PROGRAM, *map(str, arguments)], env=environment, capture_output=True, text=True, timeout=120)
    return done.returncode, [line.split(": ", 1)[1] for line in done.stderr.splitlines() if line.startswith("step ")]


async def begun_and_forgotten(scratch):
    """A restore that ends half-way, and a broker that is started in place of another try: it loses no row of its own."""
    server = serve(OURS, scratch / "lost", A)
    await server.start()
    await publish(server, [{"id": i, "price": 0.5} for i in range(1, 6)])
    await server.stop()
    call("flush", "r", "--root", server.root)
    restore = ["restore", "r", "--published", f"{place}/pre", "--root"]
    code, names = cut_off("print", *restore, scratch / "whole")
    check(code == 0 and "files in the catalog" in names, f"{code}, {names}")
    root, schema = scratch / "half", scratch / "a.json"
    schema.write_text(json.dumps(A))
    call("create", "r", "--schema", schema, "--root", root)
    code, _ = cut_off(names.index("files in the catalog") + 1, *restore, root)
    check(code == -9, f"it ended with {code}")
    server = Server(OURS, root, {"streams": [{"name": "r", "schema": A, "durable": True, "max_replay": None}]})
    await server.start()
    new = await publish(server, [{"id": i, "price": 0.5} for i in range(6, 11)])
    # What is in files leaves the journal every ten seconds.
    await asyncio.sleep(12)
    found = await replay(server, new[0], 5)
    check(found == list(zip(new, range(6, 11))), f"the rows behind the restore: {found}")
    await server.stop()


async def retired_in_the_end(scratch):
    """A retirement that was cut off after any of its steps, and done again, can be taken up again from the bucket alone."""
    for step in range(1, 100):
        root, published = scratch / f"root{step}", f"{place}/p{step}"
        server = serve(OURS, root, A, published=published)
        await server.start()
        new = await publish(server, [{"id": i, "price": 0.5} for i in range(3)])
        await server.stop()
        code, _ = cut_off(step, "retire", "r", "--root", root)
        if code == 0:
            check(step > 3, f"there are {step - 1} steps")
            return
        call("retire", "r", "--root", root)
        shutil.rmtree(root)
        call("restore", "r", "--published", published, "--revive", "--root", root)
        server = serve(OURS, root, A, published=published)
        await server.start()
        check(await publish(server, [{"id": 3, "price": 0.5}]) == [new[-1] + 1], f"it goes on after step {step}")
        await server.stop()
    check(False, "it never ends")


async def in_a_bucket(scene):
    global place
    scratch = Path(tempfile.mkdtemp(prefix="bucket-"))
    place = f"s3://bucket/{scratch.name}"
    try:
        await scene(scratch)
    finally:
        shutil.rmtree(scratch, ignore_errors=True)


async def main():
    passed = 0
    for step in (None, 3, 8):
        await in_a_bucket(lambda scratch: ours(scratch, step))
        passed += 1
        print(f"ok   life in a bucket, killed at step {step}", flush=True)
    for scene, what in (
        (theirs, "a stream of the Python package, taken up from a bucket"),
        (given_back, "a stream in a bucket, taken up by the Python package"),
        (lost_again, "lost twice, and back again"),
        (behind, "catching up from a bucket, live behind it"),
        (put_back, "a data root that is older than its bucket"),
        (begun_and_forgotten, "a restore that was never ended"),
        (retired_in_the_end, "retired in several goes, and taken up again"),
    ):
        await in_a_bucket(scene)
        passed += 1
        print(f"ok   {what}", flush=True)
    print(f"{passed} passed, 0 failed, 0 skipped")


if __name__ == "__main__":
    with s3.Server("bucket") as store:
        os.environ.update(store.environment())
        asyncio.run(main())
