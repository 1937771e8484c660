"""A stream whose storage cannot be used is out of service, visibly and alone, and returns by itself."""

import asyncio
import contextlib
import ctypes
import json
import os
import tempfile
from pathlib import Path

from disk_faults.test_unavailable_stream import access_codes
from support.broker import A, AsyncTestCase, Broker, Closed, StartFailed, eventually, http, rows, stream, wait_for_metric
from support.control_api import control
from support.disk_faults import create
from support.table_fixtures import FAST_MAINTENANCE

MNT_DETACH = 2


def maintained(*streams: dict, intervals: dict = FAST_MAINTENANCE, **settings) -> Broker:
    broker = Broker(*streams, **settings)
    broker.config["maintenance"] = intervals
    return broker


class FailedStreamCase(AsyncTestCase):
    @contextlib.contextmanager
    def hanging(self, directory: Path):
        """Mounts a FUSE file system that never answers, like a lost NFS server."""
        libc = ctypes.CDLL(None, use_errno=True)
        try:
            device = os.open("/dev/fuse", os.O_RDWR)
        except OSError:
            self.skipTest("needs /dev/fuse")
        try:
            if libc.mount(b"hangs", bytes(directory), b"fuse", 0, f"fd={device},rootmode=40000,user_id=0,group_id=0".encode()):
                self.skipTest("needs the permission to mount")
            try:
                yield
            finally:
                libc.umount2(bytes(directory), MNT_DETACH)
        finally:
            os.close(device)

    async def assert_failed(self, broker: Broker, code: str, *names: str) -> None:
        await wait_for_metric(broker, "streamcast_failed_streams", lambda count: count == len(names))
        listed = map(json.loads, (await asyncio.to_thread(broker.tool, "streams", "--json")).splitlines())
        self.assertEqual([each["name"] for each in listed if each["state"] == "failed" and code in each["error"]], list(names))
        for name in names:
            self.assertEqual(await access_codes(broker, name), {503, 1001})
            self.assertIn(code, (await http(broker.port, "GET", f"/v1/streams/{name}")).text)
            self.assertRegex(broker.log_path.read_text(), rf'out of service.*"stream":"{name}".*{code}')
        self.assertEqual((await http(broker.port, "GET", "/readyz")).code, 200)

    async def assert_works(self, broker: Broker, name: str, earlier_rows: int) -> None:
        """Asserts that the stream accepts one more row, publishes it and replays all of its rows."""
        await broker.publish(name, rows(earlier_rows, 1))
        await wait_for_metric(broker, f'published_end_offset{{stream="{name}"}}', lambda end: end == earlier_rows + 2)
        self.assertEqual([row["id"] for _, _, row in await broker.log_of(name)], list(range(earlier_rows + 1)))

    async def recovered(self, broker: Broker, name: str) -> None:
        await wait_for_metric(broker, f'streamcast_stream_end_offset{{stream="{name}"}}', lambda end: end > 0)
        await wait_for_metric(broker, "streamcast_failed_streams", lambda count: count == 0)


def truncate_metadata(broker: Broker, name: str):
    """Cuts the stream's current metadata version in half. Returns a function that repairs it."""
    version = max((broker.root / name / f"{name}.metadata").glob("*.metadata.json"))
    whole = version.read_bytes()
    version.write_bytes(whole[: len(whole) // 2])
    return lambda: version.write_bytes(whole)


class CorruptMetadata(FailedStreamCase):
    async def test_only_that_stream_fails_until_the_file_is_repaired(self):
        async with maintained(stream("bad", A), stream("good", A)) as broker:
            for name in "bad", "good":
                await self.assert_works(broker, name, 0)
            await broker.stop()
            repair = truncate_metadata(broker, "bad")
            broker.tool("flush", "good")
            await broker.start()
            await self.assert_failed(broker, "metadata_corrupt", "bad")
            await self.assert_works(broker, "good", 1)
            repair()
            await self.recovered(broker, "bad")
            await self.assert_works(broker, "bad", 1)

    async def test_stream_of_the_control_api_returns_too(self):
        async with maintained(**{"registry.profiles.local.revision": "1"}) as broker:
            await broker.ready()
            (broker.home / "schema").write_text(json.dumps(A))
            control(broker.port, "create", "bad", "--schema", broker.home / "schema")
            await self.assert_works(broker, "bad", 0)
            await broker.stop()
            repair = truncate_metadata(broker, "bad")
            await broker.start()
            await self.assert_failed(broker, "metadata_corrupt", "bad")
            repair()
            await self.recovered(broker, "bad")
            await self.assert_works(broker, "bad", 1)

    async def test_failed_stream_can_be_deleted_and_created_again(self):
        async with maintained() as broker:
            self.assertEqual(await create(broker, "bad"), 201)
            await broker.stop()
            truncate_metadata(broker, "bad")
            (broker.root / "bad/bad.metadata.json").write_text("{")
            await broker.start()
            await self.assert_failed(broker, "metadata_corrupt", "bad")
            self.assertEqual(await create(broker, "bad"), 409)
            broker.tool("delete", "bad", "--yes")
            self.assertEqual((await broker.metrics())["streamcast_failed_streams"], 0)
            self.assertEqual(await access_codes(broker, "bad"), {404, 4404})
            self.assertEqual(await create(broker, "bad"), 201)

    async def test_invalid_declaration_of_a_failed_stream_still_fails_the_start(self):
        async with maintained(stream("bad", A)) as broker:
            await broker.stop()
            truncate_metadata(broker, "bad")
            broker.config["streams"] = [stream("bad", {"type": "object", "properties": {"id": {"type": "nothing"}}})]
            with self.assertRaises(StartFailed):
                await broker.start()


class HungDirectory(FailedStreamCase):
    def directory(self) -> Path:
        return Path(self.enterContext(tempfile.TemporaryDirectory()))

    async def test_streams_on_a_hung_mount_fail_and_return_with_all_their_rows(self):
        far, other = self.directory(), self.directory()
        lost = [f"far{number}" for number in range(8)]
        streams = [stream(name, A, published=f"file://{far}") for name in lost]
        async with maintained(*streams, stream("other", A, published=f"file://{other}"), stream("near", A)) as broker:
            for name in *lost, "other", "near":
                await self.assert_works(broker, name, 0)
            subscriber, _ = await broker.attach("far0")
            with self.hanging(far):
                for name in lost:
                    await broker.publish(name, rows(1, 1))
                await self.assert_failed(broker, "directory_unresponsive", *lost)
                with self.assertRaises(Closed) as closed:
                    while await subscriber.take():
                        pass
                self.assertEqual(closed.exception.code, 1001)
                for name in "other", "near":
                    await self.assert_works(broker, name, 1)
                self.assertEqual(await broker.stop(), 0)
                await broker.start()
                await self.assert_failed(broker, "directory_unresponsive", *lost)
                await self.assert_works(broker, "near", 2)
            await self.recovered(broker, "far7")
            await self.assert_works(broker, "far7", 2)

    async def test_hung_directory_in_the_data_root_affects_only_its_stream(self):
        async with maintained(stream("bad", A), stream("good", A)) as broker:
            await self.assert_works(broker, "bad", 0)
            with self.hanging(broker.root / "bad"):
                await broker.publish("bad", rows(1, 1))
                await self.assert_failed(broker, "directory_unresponsive", "bad")
                await self.assert_works(broker, "good", 0)
            await self.recovered(broker, "bad")
            await self.assert_works(broker, "bad", 2)
            broker.kill()
            with self.hanging(broker.root / "bad"):
                await broker.start()
                await self.assert_failed(broker, "directory_unresponsive", "bad")
                await self.assert_works(broker, "good", 1)
                self.assertEqual(await broker.stop(), 0)

    async def test_shutdown_publishes_the_other_streams_before_the_hang_is_detected(self):
        far = self.directory()
        async with maintained(stream("far", A, published=f"file://{far}"), stream("near", A), intervals={"flush_every": 3600}, stop_timeout_s=2) as broker:
            for name in "far", "near":
                await broker.publish(name, rows(0, 1))
            with self.hanging(far):
                self.assertEqual(await broker.stop(), 0)
            self.assertTrue(list(broker.root.glob("near/**/metadata/00001-*")), "the rows were not published")

    async def test_stream_on_a_hung_mount_can_be_deleted(self):
        far = self.directory()
        async with maintained(published=f"file://{far}") as broker:
            self.assertEqual(await create(broker, "far"), 201)
            await self.assert_works(broker, "far", 0)
            broker.kill()
            with self.hanging(far):
                await broker.start()
                await self.assert_failed(broker, "directory_unresponsive", "far")
                await asyncio.to_thread(broker.tool, "delete", "far", "--yes")
                await broker.restart(kill=True)
                self.assertEqual(await access_codes(broker, "far"), {404, 4404})
            await eventually(lambda: not list(far.rglob("*.parquet")), "the table was not deleted")
