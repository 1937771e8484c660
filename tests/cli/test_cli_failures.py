"""CLI commands under mid-run failures, and less common ways to start the broker."""

import asyncio
import json
import os
import re
import resource
import select
import signal
import socket
import tempfile
import unittest
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path

from websockets.asyncio.server import serve

from support.broker import TIMEOUT_S, A, Broker, http, proxy, row, rows, stream
from support.cli_case import CliTestCase, declare, lines, revise, wait_for_stderr
from support.slow_subscribers import StalledSubscriber, until_dropped
from support.table_fixtures import ids


def status_of(broker: Broker, method: str, path: str, body: str, **options) -> int:
    """Makes a blocking HTTP request, which also pauses any proxy running on the event loop. Returns the status."""
    with closing(HTTPConnection("127.0.0.1", broker.port, timeout=TIMEOUT_S)) as api:
        api.request(method, path, body, **options)
        return api.getresponse().status


@contextmanager
def failing_commits(broker: Broker):
    before = resource.prlimit(broker.process.pid, resource.RLIMIT_FSIZE)
    resource.prlimit(broker.process.pid, resource.RLIMIT_FSIZE, (0, before[1]))
    yield
    resource.prlimit(broker.process.pid, resource.RLIMIT_FSIZE, before)


class PublishCommand(CliTestCase):
    async def asyncSetUp(self):
        await super().asyncSetUp()
        self.broker = await self.enterAsyncContext(Broker(stream("r", A, exactly_once=True)))
        self.input = self.broker.home / "input"
        self.input.write_bytes(lines(1000))

    async def through_failed_commits(self, *options) -> list[int]:
        with failing_commits(self.broker):
            process = await self.begin("publish", self.broker.uri("r"), self.input, *options)
            await wait_for_stderr(process, "[broker_commit_failed]")
        await self.end(process)
        return await ids(self.broker)

    async def test_sequenced_rows_are_retried_after_failed_commits(self):
        self.assertEqual(await self.through_failed_commits("--publisher", "p", "--batch", 10), list(range(1000)))

    async def test_unsequenced_rows_are_retried_after_failed_commits(self):
        self.assertEqual(await self.through_failed_commits("--batch", 10), list(range(1000)))

    async def test_unsequenced_batch_that_fails_repeatedly_is_not_overtaken(self):
        _, greeting = await self.broker.attach("r", "?publish")
        stored = []

        async def fail_three(peer):
            await peer.send(json.dumps(greeting))
            for _ in range(3):
                await peer.recv()
                await peer.send('{"error":"commit_failed","detail":"full"}')
            async for frame in peer:
                stored.append(json.loads(frame)["id"])
                await peer.send(json.dumps({"ok": [len(stored)]}))

        async with serve(fail_three, "127.0.0.1", 0) as server:
            await self.command("publish", f"ws://127.0.0.1:{server.sockets[0].getsockname()[1]}/r", "--batch", 1, given=lines(3))
        self.assertEqual(stored, [0, 1, 2])

    async def test_failed_commits_are_not_retried_after_the_retry_timeout(self):
        with failing_commits(self.broker):
            output = await self.command("publish", self.broker.uri("r"), self.input, "--retry", 0, code=3)
        self.assertIn("error: the broker failed to commit rows", output)
        self.assertIn("note: rows in flight may have been stored", output)
        self.assertEqual(await ids(self.broker), [])

    async def test_rerun_after_a_retry_timeout_completes_the_input(self):
        command = self.input, "--publisher", "p", "--batch", 10, "--retry", 0
        async with proxy(self.broker, lambda data, is_answer: None if is_answer and b'{"ok"' in data else data) as uri:
            self.assertIn("note: run the same input again", await self.command("publish", uri, *command, code=3))
        await self.command("publish", self.broker.uri("r"), *command)
        self.assertEqual(await ids(self.broker), list(range(1000)))

    async def test_rows_whose_replies_are_lost_are_stored_once(self):
        def intercept(data, is_answer):
            return cuts.pop() if cuts and is_answer and b'{"ok"' in data else data

        for runs, more in (1, ()), (2, ("--continue",)):
            cuts = [None] * 3
            async with proxy(self.broker, intercept) as uri:
                process = await self.begin("publish", uri, self.input, "--publisher", "p", "--batch", 10, *more)
                await wait_for_stderr(process, "1000 rows stored")
                await self.end(process)
            self.assertEqual((cuts, await ids(self.broker)), ([], list(range(1000)) * runs))

    async def test_continue_does_not_mistake_rows_of_another_run_for_its_own(self):
        options = "--publisher", "p", "--continue", "--linger", 60_000
        is_greeted = is_over = False

        def intercept(data, is_answer):
            """Drops client traffic from the first greeting until the other run has finished."""
            nonlocal is_greeted
            is_greeted |= b'{"streamcast"' in data
            data = data.replace(b"streamcast-run:", header)
            return data if is_answer or is_over or not is_greeted else None

        # Only the broker's run ids detect another run that stored exactly one batch, including after a restart. Without run ids,
        # a different row count still reveals it.
        for header, count, reason in (b"streamcast-run:", 100, "[publisher_superseded]"), (b"x:", 3, "[publisher_id_in_use]"):
            is_greeted = is_over = False
            async with proxy(self.broker, intercept) as uri:
                process = await self.begin("publish", uri, self.input, *options)
                await wait_for_stderr(process, "retrying in")
                await self.command("publish", self.broker.uri("r"), *options, given=lines(count))
                await self.broker.restart(kill=True)
                is_over = True
                self.assertRegex(await self.end(process, 3), f"(?s){re.escape(reason)}.*after 0 rows of this input")
        # A run that starts at the first row stops too, unless the other run stored the same rows from there.
        header = b"streamcast-run:"
        for options, more, code in (("--publisher", "q"), ("--continue",), 3), (("--publisher", "s"), (), 0):
            is_greeted = is_over = False
            async with proxy(self.broker, intercept) as uri:
                process = await self.begin("publish", uri, self.input, *options, "--linger", 60_000)
                await wait_for_stderr(process, "retrying in")
                await self.command("publish", self.broker.uri("r"), *options, *more, given=lines(3))
                is_over = True
                self.assertEqual("[publisher_id_in_use]" in await self.end(process, code), code == 3)

    async def test_retry_timeout_resets_whenever_rows_are_stored_or_rejected(self):
        """The timeout is shorter than one backoff, so two consecutive failures would end the run."""
        fast_retry = "--window", 1, "--retry", 0.001
        async with proxy(self.broker, lambda data, is_answer: None if is_answer and b'{"ok"' in data else data) as uri:
            await self.command("publish", uri, self.input, "--publisher", "p", "--batch", 250, *fast_retry)
        self.assertEqual(await ids(self.broker), list(range(1000)))
        cuts = [b'{"ok"', b'{"error"']

        def intercept(data, is_answer):
            if not (cuts and is_answer and cuts[-1] in data):
                return data
            cuts.pop()

        async with proxy(self.broker, intercept) as uri:
            await self.command("publish", uri, "--batch", 1, *fast_retry, given=b'{"id":"x"}\n' + lines(1), code=1)
        self.assertEqual(cuts, [])

    async def test_rerun_after_sigint_completes_the_input(self):
        command = "publish", self.broker.uri("r"), "--publisher", "p"
        watcher, _ = await self.broker.attach("r")
        process = await self.begin(*command)
        process.stdin.write(lines(500))
        await asyncio.wait_for(watcher.first(), TIMEOUT_S)
        process.send_signal(signal.SIGINT)
        await wait_for_stderr(process, "run the same input again")
        await self.end(process, 130)
        await self.command(*command, self.input)
        self.assertEqual(await ids(self.broker), list(range(1000)))

    async def test_signal_after_the_last_reply_still_exits_with_zero(self):
        _, greeting = await self.broker.attach("r", "?publish")

        async def never_close(peer):
            await peer.send(json.dumps(greeting))
            await peer.recv()
            peer.transport.pause_reading()
            await peer.send('{"ok":[1]}')
            # Wait for the client's Close frame.
            await asyncio.to_thread(select.select, [peer.transport.get_extra_info("socket")], [], [], TIMEOUT_S)
            process.terminate()
            await process.wait()
            peer.transport.abort()

        async with serve(never_close, "127.0.0.1", 0) as server:
            process = await self.begin("publish", f"ws://127.0.0.1:{server.sockets[0].getsockname()[1]}/r")
            await self.end(process, given=lines(1))

    async def test_publish_times_out_when_the_broker_keeps_greeting_and_closing(self):
        async with Broker(stream("r", A)) as broker:
            greeting = json.dumps((await broker.attach("r", "?publish"))[1])

        async def send_home(socket):
            await socket.send(greeting)
            await socket.close(1001)

        async with serve(send_home, "127.0.0.1", 0) as server:
            process = await self.begin("publish", f"ws://127.0.0.1:{server.sockets[0].getsockname()[1]}/r", "--retry", 1)
            self.assertEqual(await asyncio.wait_for(process.wait(), TIMEOUT_S), 3)

    async def test_summary_replaces_the_progress_line_on_a_terminal(self):
        screen, terminal = os.openpty()
        self.addCleanup(os.close, screen)
        self.addCleanup(os.close, terminal)
        await self.command("publish", self.broker.uri("r"), self.input, stderr=terminal)
        shown = b""
        while not shown.endswith(b"\n"):
            shown += os.read(screen, 1 << 16)
        self.assertRegex(shown, rb"^(\d+ rows? stored[^\r\n]*\r\x1b\[2K)+1000 rows stored[^\r\n]*\r\n$")


class SubscribeCommand(CliTestCase):
    async def test_failed_http_pages_cause_no_gap_or_duplicate(self):
        # Each failure is injected into the second page of an attempt.
        faults, is_due = [b"404", b"410", b"503", None], False

        def intercept(data, is_answer):
            nonlocal is_due
            if not is_answer:
                is_due = bool(faults) and b"&after=" in data
            elif is_due and data.startswith(b"HTTP/1.1 200"):
                return (status := faults.pop()) and data.replace(b"200", status, 1)
            return data

        count = 60_000
        async with Broker(stream("r", A, max_replay=10)) as broker, proxy(broker, intercept) as uri:
            await broker.publish("r", *(rows(start, 1000) for start in range(0, count, 1000)))
            printed = await self.command("subscribe", uri, "--offset", 1, "--limit", count)
            self.assertEqual([json.loads(line)[0] for line in printed.splitlines()], list(range(1, count + 1)))
            self.assertEqual(faults, [])
            faults.append(b"500")
            self.assertIn("unexpected HTTP 500 response", await self.command("subscribe", uri, "--offset", 1, code=3))

    async def test_filter_yields_each_match_once_across_empty_pages_new_rows_and_reconnects(self):
        def insert(*names: str) -> None:
            body = '{"entries":[%s]}' % ",".join(row(0, name) for name in names)
            self.assertEqual(status_of(broker, "POST", "/v1/streams/r/entries", body), 200)

        def intercept(data, is_answer):
            if not is_answer and b"/entries?" in data and b"&offset=" in data:
                # With its one row removed, the response looks like a scan that timed out before finding a match.
                return re.sub(rb"limit=\d+&where=[^&]*", b"limit=1", data)
            if is_answer and (found := re.search(rb'"entries":\[(.*"first".*)\]', data)):
                insert("no", "yes")
                return data.replace(found[1], b" " * len(found[1]))
            return cuts.pop() if is_answer and cuts and b'"name":"cut"' in data else data

        async def prints(*offsets: int) -> None:
            for offset in offsets:
                self.assertEqual(json.loads(await asyncio.wait_for(process.stdout.readline(), TIMEOUT_S))[0], offset)

        cuts = [None]
        async with Broker(stream("r", A, max_replay=10)) as broker, proxy(broker, intercept) as uri:
            insert("first", *["yes", "no"] * 10)
            process = await self.begin("subscribe", uri, "--offset", 1, "--where", '{"name":["yes","cut"]}')
            await prints(*range(2, 21, 2), 23)
            insert("no", "yes")
            await prints(25)
            insert("no", "cut", "no", "yes")
            await prints(27, 29)
            self.assertEqual(cuts, [])

    async def test_cursor_of_another_stream_with_the_same_name_is_rejected(self):
        async with Broker(stream("r", A)) as broker:
            await broker.publish("r", rows(0, 5))
            command = "subscribe", broker.uri("r"), "--offset", 1, "--cursor", broker.home / "cursor", "--limit", 2
            await self.command(*command)
            kept = (broker.home / "cursor").read_text()
            broker.root = broker.home / "new"
            await broker.restart()
            await broker.publish("r", rows(0, 5))
            self.assertIn("[subscriber_stream_mismatch]", await self.command(*command, code=3))
            self.assertEqual((broker.home / "cursor").read_text(), kept)


class ControlApi(CliTestCase):
    async def test_stream_is_created_switched_to_exactly_once_and_retired(self):
        async with Broker(registry={}) as broker:
            publish = "publish", broker.uri("r"), "--publisher", "p"
            (broker.home / "schema").write_text(json.dumps(A))
            create = "create", "r", "--schema", broker.home / "schema"
            await self.control(broker, *create, "--sort-by", "no", fails=True)
            await self.control(broker, *create)
            self.assertIn("[exactly_once_unavailable]", await self.command(*publish, code=3))
            await self.control(broker, "stop", "r")
            view = await self.control(broker, "show", "r")
            self.assertEqual((await revise(broker, "r", view["revision"], view["definition"] | {"exactly_once": True})).code, 202)
            while json.loads((await http(broker.port, "GET", "/control/v1/streams/r")).text)["pending"]:
                pass
            await self.control(broker, "serve", "r")
            for count in 2, 3:
                await self.command(*publish, given=lines(count))
            await self.control(broker, "retire", "r")
            self.assertIn("retired", await self.command(*publish, given=lines(4), code=3))
            self.assertEqual(await ids(broker), [0, 1, 2])

    async def test_schema_is_returned_with_full_64_bit_integers(self):
        async with Broker(registry={}) as broker:
            schema = A | {"title": 2**64 - 1}
            (broker.home / "schema").write_text(json.dumps(schema))
            await self.control(broker, "create", "r", "--schema", broker.home / "schema")
            self.assertEqual((await self.control(broker, "show", "r"))["definition"]["schema"], schema)

    async def test_schema_nesting_limit_is_logged_when_exceeded(self):
        async with Broker(registry={}) as broker:
            for levels, code in (129, 422), (128, 202):
                title = json.loads("[" * (levels - 1) + "]" * (levels - 1))
                self.assertEqual((await declare(broker, "r", A | {"title": title})).code, code)
            await broker.stop()
            self.assertEqual(broker.log_path.read_text().count("nested more than 128 levels"), 1)

    async def test_large_declarations_are_listed_in_size_limited_pages(self):
        async with Broker(**{"registry.control_max_bytes": 5 << 20}) as broker:
            for name, size in ("a", 4 << 20), ("b", 4 << 20), ("c", 0):
                self.assertEqual((await declare(broker, name, A | {"description": "x" * size})).code, 202)
            page = json.loads((await http(broker.port, "GET", "/control/v1/streams")).text)
            self.assertEqual([view["name"] for view in page["streams"]], ["a", "b"])
            page = json.loads((await http(broker.port, "GET", f"/control/v1/streams?cursor={page['next_cursor']}")).text)
            self.assertEqual([view["name"] for view in page["streams"]], ["c"])

    async def test_stop_does_not_wait_for_an_already_dropped_subscriber(self):
        async with Broker(registry={}) as broker:
            (broker.home / "schema").write_text(json.dumps(A))
            await self.control(broker, "create", "r", "--schema", broker.home / "schema")
            stalled, _ = await StalledSubscriber.open(broker, "r")
            self.addCleanup(stalled.abort)
            await until_dropped(broker, rows(0, 200, "x" * 200))
            await self.control(broker, "stop", "r")
            self.assertNotIn("did not close in time", broker.log_path.read_text())


class KeysCommand(CliTestCase):
    async def test_keys_list_prints_keys_and_fails_on_a_write_error(self):
        file = "--file", self.enterContext(tempfile.TemporaryDirectory()) + "/keys.json"
        key = await self.command("keys", "add", "etl", "--grant", "data.read=a,b", "--expires", "90d", *file)
        self.assertRegex(await self.command("keys", "list", *file), rf"^{key.split('_')[1]} +etl +90 d left +data.read=a,b\n$")
        self.assertEqual(json.loads(await self.command("keys", "list", "--json", *file))["grants"], {"data.read": ["a", "b"]})
        with open("/dev/full", "wb") as full:
            self.assertEqual(await (await self.begin("keys", "list", *file, stdout=full)).wait(), 4)


class CheckOption(CliTestCase):
    async def test_config_errors_do_not_echo_secrets(self):
        config = Path(self.enterContext(tempfile.TemporaryDirectory())) / "streamcast.toml"
        for line in 'secret_access_key = "hush"', 'endpoint = "https://me:hush@s3.example.org"':
            config.write_text(f"[s3]\n{line}\n")
            output = await self.command("--check", "--config", config, code=2)
            self.assertIn("streamcast.toml:2:", output)
            self.assertNotIn("hush", output)


class ServiceManagerStartup(CliTestCase):
    @unittest.skipIf(os.geteuid() != 0, "only root can change a file's owner")
    async def test_files_created_as_root_belong_to_the_data_root_owner(self):
        root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        os.chown(root, 12_345, 54_321)
        async with Broker(stream("r", A), root=root, **{"registry.profiles.local.revision": "1"}) as broker:
            await broker.publish("r", rows(0, 10))
            for end in broker.stop, broker.start:
                await end()
            broker.kill()
            self.assertEqual([path.name for path in root.rglob("*") if path.lstat().st_uid != 12_345], [])

    @unittest.skipIf(len(os.sched_getaffinity(0)) < 2, "two shards need two cores")
    async def test_two_shards_share_one_activation_socket(self):
        home = self.enterContext(tempfile.TemporaryDirectory())
        listener = self.enterContext(socket.create_server(("127.0.0.1", 0)))
        manager = self.enterContext(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
        manager.bind(f"\0{home}")
        manager.settimeout(TIMEOUT_S)
        first, second, *_ = os.sched_getaffinity(0)
        socket_activation = "sh", "-c", f'LISTEN_PID=$$ LISTEN_FDS=1 NOTIFY_SOCKET=@{home} exec "$@" 3<&0 </dev/null', "sh"
        process = await self.begin("--cores", f"{first},{second}", "--writer-core", second, prefix=socket_activation, stdin=listener, cwd=home)
        self.assertEqual(manager.recv(64), b"READY=1")
        self.assertIn('shard="1"', (await http(listener.getsockname()[1], "GET", "/metrics")).text)
        process.terminate()
        self.assertEqual(manager.recv(64), b"STOPPING=1")
        self.assertEqual(await asyncio.wait_for(process.wait(), TIMEOUT_S), 0)
        # The socket stays open, so clients queue on it until the next start.
        socket.create_connection(listener.getsockname()).close()
