"""Kills each lifecycle command at every failpoint, reruns it, and compares the result with an uninterrupted run.

`STREAMCAST_STEPS=print` makes the binary list its failpoints, and `STREAMCAST_STEPS=N` makes it SIGKILL itself at the
N-th. After each kill, every table in the stream metadata must be readable and contain only published rows. After the
rerun, the metadata, the rows, the next offset and the publisher's mark must equal those of the uninterrupted run.
For some failpoints a broker then serves the result and must accept a row and replay correctly.
"""

import asyncio
import json
import os
import shutil
import sqlite3
import subprocess
import time
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

from harness.lake import duck, metadata_file
from harness.server import Adapter, Server
from support.disks import copy_root, roll_back
from support.settings import BINARY, BROKER_ADAPTER

A = {"type": "object", "properties": {"id": {"type": "integer"}, "price": {"type": "number"}, "name": {"type": ["string", "null"]}}, "required": ["id", "price"]}
B = {"type": "object", "properties": {"id": {"type": "integer"}, "extra": {"type": ["number", "null"]}}, "required": ["id"]}
ROWS = 40


def check(condition, what):
    if not condition:
        raise AssertionError(what)


def call(*arguments, steps=None, allowed=(0,)):
    """Runs the binary and checks its exit status. `steps` is "print" or the number of the failpoint to die at."""
    environment = os.environ | ({"STREAMCAST_STEPS": str(steps)} if steps else {})
    done = subprocess.run([BINARY, *map(str, arguments)], capture_output=True, text=True, env=environment, timeout=120)
    check(done.returncode in allowed, f"{' '.join(map(str, arguments))} ended with {done.returncode}: {done.stderr[-400:]}")
    return done


def failpoint_names(stderr):
    return [line.split(": ", 1)[1] for line in stderr.splitlines() if line.startswith("step ")]


class Sandbox:
    """A data root and a table prefix, with a snapshot of both.

    Tables contain absolute paths, so the snapshot is always restored to the same directory.
    """

    def __init__(self, scratch: Path):
        self.live, self.saved = scratch / "live", scratch / "saved"
        self.root, self.tables = self.live / "root", self.live / "tables"

    def save(self):
        shutil.rmtree(self.saved, ignore_errors=True)
        copy_root(self.live, self.saved)

    def restore(self):
        roll_back(self.saved, self.live)

    def attempt(self, work):
        """Runs the command under test. The `power` suite overrides this to add a power loss."""
        return work()

    def metadata_path(self):
        hint = self.root / "r" / "r.metadata" / "version-hint.text"
        return hint.parent / hint.read_text().strip()

    def metadata(self):
        return json.loads(self.metadata_path().read_text())

    def logs(self):
        found = self.metadata()
        return [*found["sealed_logs"], found["live_log"]]

    def rows(self):
        """(offset, id) of every row in the tables, restricted to each log's offset range."""
        seen = []
        for entry in self.logs():
            try:
                path = metadata_file(entry)
            except FileNotFoundError:
                check("end_offset" not in entry, f"the finished log {entry['name']} has no table")
                continue
            end = entry.get("end_offset", 1 << 62)
            query = f"SELECT litelink_offset o, id FROM log WHERE litelink_offset >= {entry['start_offset']} AND litelink_offset < {end} ORDER BY 1"
            seen += [(row["o"], row["id"]) for row in duck(path, query)]
        offsets = [offset for offset, _ in seen]
        check(offsets == sorted(set(offsets)), f"offsets of the tables are not in order: {offsets}")
        return seen

    def mark(self):
        with closing(sqlite3.connect(self.root / "journal.db")) as journal:
            return journal.execute("SELECT publisher, last_seq, last_offset FROM marks").fetchall()

    def stable_metadata(self):
        """The stream metadata without the fields that differ between runs."""
        found = self.metadata()
        found["manifest"] = found["manifest"] is not None
        found["owner"] = "owner" in found
        if found.get("retirement"):
            found["retirement"]["at"] = 0
        if found.get("pending"):
            found["pending"]["at"] = 0
        return found

    def retired_logs(self):
        """The names of the logs whose tables have the `litelink.retired` property."""
        found = []
        for entry in self.logs():
            with suppress(FileNotFoundError):
                if "litelink.retired" in json.loads(Path(metadata_file(entry)).read_text()).get("properties", {}):
                    found.append(entry["name"])
        return found

    def state(self):
        report = json.loads(call("show", "r", "--root", self.root, "--json").stdout)
        return {"document": self.stable_metadata(), "rows": self.rows(), "end": report["end_offset"], "marks": self.mark(), "marked": self.retired_logs()}


async def check_serving(sandbox: Sandbox, schema, published, retired=False, ahead=0):
    """Starts a broker on the data root, and checks the offset of the next row and the start of a replay."""
    end = json.loads(call("show", "r", "--root", sandbox.root, "--json").stdout)["end_offset"]
    stream = {"name": "r", "schema": schema, "durable": True, "exactly_once": True, "replay_published": True, "max_replay": None}
    if published:
        stream["published"] = f"file://{sandbox.tables}"
    server = Server(Adapter(BROKER_ADAPTER), sandbox.root, {"streams": [stream]})
    await server.start()
    try:
        uri = f"ws://127.0.0.1:{server.port}/r"
        if retired:
            refused = subprocess.run([BINARY, "publish", uri], input='{"id":1,"price":1.5}\n', capture_output=True, text=True, timeout=60)
            check(refused.returncode == 3, f"a retired stream took a row: {refused.stderr}")
        else:
            row = {"id": 900} | ({"price": 1.5} if "price" in schema["properties"] else {})
            subprocess.run([BINARY, "publish", "--quiet", uri], input=json.dumps(row) + "\n", text=True, check=True, timeout=60)
        first = max(sandbox.logs()[0]["start_offset"], 1) + ahead
        lines = subprocess.run(
            [BINARY, "subscribe", uri, "--offset", "0", "--limit", "1"], capture_output=True, text=True, timeout=60
        ).stdout
        check(json.loads(lines)[0] == first, f"a replay starts with {lines!r} and not at {first}")
    finally:
        await server.stop()
    if not retired:
        after = json.loads(call("show", "r", "--root", sandbox.root, "--json").stdout)["end_offset"]
        check(after == end + 1, f"the next row got {after - 1} and not {end}")


def prepare(sandbox: Sandbox, published=False):
    """Creates a stream with some rows already flushed to its table, later rows, and a publisher's mark."""
    shutil.rmtree(sandbox.live, ignore_errors=True)
    sandbox.root.mkdir(parents=True)
    asyncio.run(publish(sandbox, published))


async def publish(sandbox, published):
    stream = {"name": "r", "schema": A, "durable": True, "exactly_once": True}
    if published:
        stream["published"] = f"file://{sandbox.tables}"
    server = Server(Adapter(BROKER_ADAPTER), sandbox.root, {"streams": [stream]})
    for part in (range(1, ROWS // 2 + 1), range(ROWS // 2 + 1, ROWS + 1)):
        await server.start()
        text = "".join(json.dumps({"id": i, "price": i + 0.5, "name": f"n{i}"}) + "\n" for i in part)
        command = [BINARY, "publish", "--quiet", "--publisher", "p", "--continue", f"ws://127.0.0.1:{server.port}/r"]
        subprocess.run(command, input=text, text=True, check=True, timeout=60)
        await server.stop()
        if part.start == 1:
            call("flush", "r", "--root", sandbox.root)


PUBLISHED = [(i, i) for i in range(1, ROWS + 1)]


class CommandCase:
    """A lifecycle command with its initial state and its expected result."""

    schema, published, retired = A, False, False
    # Number of offsets without rows at the start of the first log.
    ahead = 0

    def __init__(self, sandbox: Sandbox):
        self.sandbox = sandbox

    def prepare(self):
        prepare(self.sandbox, self.published)

    def command(self):
        raise NotImplementedError

    def check_after_kill(self):
        """Checks the invariants that must hold immediately after a kill."""
        rows = self.sandbox.rows()
        check(rows == PUBLISHED[: len(rows)] and len(rows) >= ROWS // 2, f"the tables have {rows}")

    def rerun(self):
        call(*self.command())

    def expected_rows(self):
        """The rows that the tables must contain at the end."""
        return PUBLISHED

    def result(self):
        state = self.sandbox.state()
        check(state["rows"] == self.expected_rows(), f"the tables have {state['rows']}")
        return state


class Migrate(CommandCase):
    schema = B

    def command(self):
        path = self.sandbox.live / "b.json"
        path.write_text(json.dumps(B))
        return "migrate", "r", "--schema", path, "--root", self.sandbox.root


class MigrateExternalTable(Migrate):
    published = True


class Retire(CommandCase):
    retired = True

    def command(self):
        return "retire", "r", "--yes", "--root", self.sandbox.root

    def check_after_kill(self):
        super().check_after_kill()
        # Once the metadata records the retirement, opening the data root must evict the local files without a rerun.
        report = json.loads(call("show", "r", "--root", self.sandbox.root, "--json").stdout)
        local = report["logs"][-1]["files"]["local_files"]
        check(report["retired_us"] is None or local == 0, f"{local} files of a retired stream stay in the local tier")


class Revive(CommandCase):
    def prepare(self):
        super().prepare()
        call("retire", "r", "--yes", "--root", self.sandbox.root)

    def command(self):
        return "revive", "r", "--root", self.sandbox.root

    def rerun(self):
        # If the metadata already records the revival, the rerun exits with status 2.
        call(*self.command(), allowed=(0, 2))


class Flush(CommandCase):
    def command(self):
        return "flush", "r", "--evict", "--root", self.sandbox.root


class Ingest(CommandCase):
    """Loads two sources into two Parquet files. The first fills a row group, which is 4 MiB under this memory limit."""

    half = ROWS // 2

    def prepare(self):
        super().prepare()
        home = self.sandbox.live.parent
        self.config, self.sources = home / "load.toml", [home / "wide.ndjson", home / "narrow.ndjson"]
        self.config.write_text("max_memory_bytes = 134217728\nlake = { target_compact_bytes = 1024 }\n")
        for path, first, width in zip(self.sources, (ROWS + 1, ROWS + self.half + 1), ((4 << 20) // self.half, 0)):
            rows = ({"id": i, "price": 0.5, "name": os.urandom(64).hex().ljust(width)} for i in range(first, first + self.half))
            path.write_text("".join(json.dumps(row) + "\n" for row in rows))

    def command(self):
        return "ingest", "r", *self.sources, "--config", self.config, "--root", self.sandbox.root

    def check_after_kill(self):
        rows = self.sandbox.rows()
        check(rows == [(i, i) for i in range(1, len(rows) + 1)], f"the tables have {rows}")

    def rerun(self):
        end = json.loads(call("show", "r", "--root", self.sandbox.root, "--json").stdout)["end_offset"]
        loaded = end - ROWS - 1
        check(loaded in (0, ROWS), f"part of the files is loaded: the next offset is {end}")
        call(*self.command())

    def expected_rows(self):
        return [(i, i) for i in range(1, 2 * ROWS + 1)]

    def result(self):
        files = list(self.sandbox.root.glob("**/ingested/*.parquet"))
        check(len(files) == 2, f"the loaded files are {files}")
        return super().result()


class Retain(CommandCase):
    def command(self):
        return "retain", "r", "--max-age", "30d", "--yes", "--root", self.sandbox.root

    def expected_rows(self):
        return PUBLISHED[: ROWS // 2]


class AdvanceRetentionFloor(CommandCase):
    """Retention, phase one: the floor advances past a sealed log and one file of the next log."""

    schema = B
    more = [(ROWS + 1, ROWS + 1)]

    def load(self, rows):
        path = self.sandbox.live / "more.ndjson"
        path.write_text("".join(json.dumps({"id": i}) + "\n" for _, i in rows))
        call("ingest", "r", path, "--root", self.sandbox.root)

    def prepare(self):
        super().prepare()
        call(*Migrate.command(self))
        self.load(self.more)
        call("retain", "r", "--max-age", "500ms", "--yes", "--root", self.sandbox.root)
        time.sleep(0.7)

    def command(self):
        return "maintain", "r", "--root", self.sandbox.root

    def check_after_kill(self):
        rows = self.sandbox.rows()
        check(rows in (PUBLISHED + self.more, []), f"the tables have {rows}")

    def expected_rows(self):
        return []


class DeleteExpiredFiles(AdvanceRetentionFloor):
    """Retention, phase two: expired files are deleted after the grace period, and a newer file is kept."""

    def prepare(self):
        super().prepare()
        call("maintain", "r", "--root", self.sandbox.root)
        call(*Retain.command(self))
        self.load(self.expected_rows())
        path = self.sandbox.metadata_path()
        found = json.loads(path.read_text())
        found["pending"]["at"] -= 2 * 3600 * 10**6
        path.write_text(json.dumps(found, indent=2))

    def check_after_kill(self):
        rows = self.sandbox.rows()
        check(rows == self.expected_rows(), f"the tables have {rows}")

    def expected_rows(self):
        return [(ROWS + 2, ROWS + 2)]

    def result(self):
        state = super().result()
        check(not (self.sandbox.root / "r" / "r").exists(), "the directory of the dropped log is still there")
        check("pending" not in state["document"], "the deletion is still to be done")
        check(duck(metadata_file(self.sandbox.logs()[-1]), "SELECT id FROM log") == [{"id": ROWS + 2}], "the table is not cut")
        return state


class Restore(CommandCase):
    published = True

    def prepare(self):
        super().prepare()
        call("flush", "r", "--root", self.sandbox.root)
        home = self.sandbox.root / "r"
        shutil.copytree(home / "r.metadata", self.sandbox.tables / "r" / "r.metadata")
        shutil.rmtree(self.sandbox.root)

    def command(self):
        return "restore", "r", "--published", f"file://{self.sandbox.tables}", "--exactly-once", "--root", self.sandbox.root

    def check_after_kill(self):
        if (self.sandbox.root / "r").exists():
            try:
                self.sandbox.metadata()
            except FileNotFoundError:
                return
            check(self.sandbox.rows() == PUBLISHED, "rows of the table are gone")

    def rerun(self):
        # If the journal already has the stream, the restore is complete and the rerun exits with status 2.
        call(*self.command(), allowed=(0, 2))

    def result(self):
        state = super().result()
        waiting = json.loads(call("show", "r", "--root", self.sandbox.root, "--json").stdout)["unpublished_rows"]
        check(waiting == 0, f"{waiting} skipped offsets are counted as unpublished rows")
        return state


class Purge(CommandCase):
    """Removes erased rows from the table: one file loses some of its rows, another all of them."""

    erased = [*range(3, 9), *range(ROWS // 2 + 1, ROWS + 1)]

    def prepare(self):
        super().prepare()
        call("flush", "r", "--root", self.sandbox.root)
        self.erase()

    def erase(self):
        """Writes the journal records that the writer would write for an erasure."""
        with sqlite3.connect(self.sandbox.root / "journal.db") as journal:
            (marker,) = journal.execute("SELECT end_offset FROM streams").fetchone()
            holes = [(offset, offset + 1, marker) for offset in [*self.erased, marker]]
            journal.executemany("INSERT INTO skipped (stream, first_offset, end_offset, marker) VALUES (1, ?, ?, ?)", holes)
            journal.execute("INSERT INTO erasures (stream, marker, records, ts_us) VALUES (1, ?, ?, 1)", (marker, len(self.erased)))
            journal.execute("UPDATE streams SET end_offset = end_offset + 1")
        journal.close()

    def command(self):
        return "maintain", "r", "--root", self.sandbox.root

    def expected_rows(self):
        return [row for row in PUBLISHED if row[0] not in self.erased]

    def check_after_kill(self):
        rows = self.sandbox.rows()
        check(set(self.expected_rows()) <= set(rows) <= set(PUBLISHED), f"the tables have {rows}")

    def result(self):
        state = super().result()
        holes = json.loads((self.sandbox.root / "r" / "r.metadata" / "holes.json").read_text())
        return state | {"holes": holes["holes"]}


class PurgeSealedLog(Purge):
    """A purge in a sealed log, which must also update the row count in the manifest."""

    schema, published = B, True

    def erase(self):
        call(*Migrate.command(self))
        super().erase()

    def result(self):
        import pyarrow.parquet

        state = super().result()
        # Read the versioned manifest: the unversioned copy can be stale until a broker starts.
        manifest = pyarrow.parquet.read_table(self.sandbox.metadata_path().parent / self.sandbox.metadata()["manifest"]).to_pylist()
        return state | {"counts": [row["record_count"] for row in manifest]}


CASES = {
    "migrate": Migrate,
    "migrate-published": MigrateExternalTable,
    "retire": Retire,
    "revive": Revive,
    "flush": Flush,
    "ingest": Ingest,
    "retain": Retain,
    "retain-cut-off": AdvanceRetentionFloor,
    "retain-delete": DeleteExpiredFiles,
    "restore": Restore,
    "purge": Purge,
    "purge-finished": PurgeSealedLog,
}


def run(name, kind, sandbox, every):
    """Tests one command at all its failpoints, and serves the result of every `every`-th. Returns the failures."""
    case = kind(sandbox)
    case.prepare()
    sandbox.save()
    steps = failpoint_names(sandbox.attempt(partial(call, *case.command(), steps="print")).stderr)
    check(steps, "the command has no failpoints")
    expected = case.result()
    failures = []
    for number, step in enumerate(steps, 1):
        try:
            sandbox.restore()
            sandbox.attempt(partial(call, *case.command(), steps=number, allowed=(-9,)))
            case.check_after_kill()
            sandbox.attempt(case.rerun)
            got = case.result()
            for key, value in expected.items():
                check(got[key] == value, f"{key} differs:\n      got  {got[key]}\n      want {value}")
            if number % every == 0 or number == len(steps):
                asyncio.run(check_serving(sandbox, case.schema, case.published, case.retired, case.ahead))
        except Exception as error:  # continue with the next failpoint
            failures.append(f"{name}: killed after step {number} ({step}): {type(error).__name__}: {error}")
    return failures
