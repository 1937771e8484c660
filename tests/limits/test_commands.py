"""The commands when things go wrong halfway, and the ways to start a broker that few take (operations.md)."""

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
from asyncio.subprocess import PIPE
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from string import ascii_lowercase

from broker import ADAPTER, PATIENCE_S, A, Broker, Case, http, proxy, row, rows, stream
from test_backlog import Stalled, until_dropped
from test_places import ids
from websockets.asyncio.server import serve


class Commands(Case):
    async def begin(self, *args, prefix=(), **how) -> asyncio.subprocess.Process:
        how = {"stdin": PIPE, "stdout": PIPE, "stderr": PIPE} | how
        process = await asyncio.create_subprocess_exec(*prefix, ADAPTER.program(), *map(str, args), **how)
        self.addAsyncCleanup(process.wait)
        self.addCleanup(lambda: process.returncode is None and process.kill())
        return process

    async def end(self, process, code: int = 0, given: bytes = b"") -> str:
        """What a command prints if it ends well, else what it tells."""
        out, told = await asyncio.wait_for(process.communicate(given), PATIENCE_S)
        self.assertEqual(process.returncode, code, told)
        return (told if code else out).decode()

    async def command(self, *args, code: int = 0, given: bytes = b"", **how) -> str:
        return await self.end(await self.begin(*args, **how), code, given)

    def remote(self, broker: Broker, *words, **how):
        return self.command("remote", "--broker", f"http://127.0.0.1:{broker.port}", *words, **how)


async def told(process, text: str) -> None:
    await asyncio.wait_for(process.stderr.readuntil(text.encode()), PATIENCE_S)


def lines(count: int) -> bytes:
    return "".join(row(i) + "\n" for i in range(count)).encode()


def status_of(broker: Broker, method: str, path: str, body: str, **how) -> int:
    """A call that holds the event loop up, and with it what a proxy is about to pass on."""
    with closing(HTTPConnection("127.0.0.1", broker.port, timeout=PATIENCE_S)) as api:
        api.request(method, path, body, **how)
        return api.getresponse().status


@contextmanager
def unable_to_store(broker: Broker):
    before = resource.prlimit(broker.process.pid, resource.RLIMIT_FSIZE)
    resource.prlimit(broker.process.pid, resource.RLIMIT_FSIZE, (0, before[1]))
    yield
    resource.prlimit(broker.process.pid, resource.RLIMIT_FSIZE, before)


class Publish(Commands):
    async def asyncSetUp(self):
        await super().asyncSetUp()
        self.broker = await self.enterAsyncContext(Broker(stream("r", A, exactly_once=True)))
        self.input = self.broker.home / "input"
        self.input.write_bytes(lines(1000))

    async def through_failed_commits(self, *options) -> list[int]:
        with unable_to_store(self.broker):
            process = await self.begin("publish", self.broker.uri("r"), self.input, *options)
            await told(process, "could not store rows")
        await self.end(process)
        return await ids(self.broker)

    async def test_numbered_rows_outlast_failed_commits(self):
        self.assertEqual(await self.through_failed_commits("--publisher", "p", "--batch", 10), list(range(1000)))

    async def test_plain_rows_outlast_failed_commits(self):
        self.assertEqual(sorted(await self.through_failed_commits("--batch", 10)), list(range(1000)))

    async def test_plain_batches_that_fail_together_keep_their_order(self):
        _, greeting = await self.broker.attach("r", "?publish")
        stored = []

        async def fail_three(peer):
            await peer.send(json.dumps(greeting))
            for _ in [await peer.recv() for _ in range(3)]:
                await peer.send('{"error":"commit_failed","detail":"full"}')
            async for frame in peer:
                stored.append(json.loads(frame)["id"])
                await peer.send(json.dumps({"ok": [len(stored)]}))

        async with serve(fail_three, "127.0.0.1", 0) as server:
            await self.command("publish", f"ws://127.0.0.1:{server.sockets[0].getsockname()[1]}/r", "--batch", 1, given=lines(3))
        self.assertEqual(stored, [0, 1, 2])

    async def test_failed_commits_are_given_up_when_the_time_is_over(self):
        with unable_to_store(self.broker):
            # Further frames on their way would be stored as soon as the broker can again.
            said = await self.command("publish", self.broker.uri("r"), self.input, "--retry", 0, "--window", 1, code=3)
        self.assertIn("error: the broker could not store rows", said)
        self.assertIn("given up; rows that were on their way may be stored as well", said)
        self.assertEqual(await ids(self.broker), [])

    async def test_a_run_that_is_given_up_goes_on_as_it_advises(self):
        command = self.input, "--publisher", "p", "--batch", 10, "--retry", 0
        async with proxy(self.broker, lambda data, is_answer: None if is_answer and b'{"ok"' in data else data) as uri:
            self.assertIn("given up; run the same input again", await self.command("publish", uri, *command, code=3))
        await self.command("publish", self.broker.uri("r"), *command)
        self.assertEqual(await ids(self.broker), list(range(1000)))

    async def test_rows_whose_replies_are_lost_are_stored_once(self):
        def meddle(data, is_answer):
            return cuts.pop() if cuts and is_answer and b'{"ok"' in data else data

        for runs, more in (1, ()), (2, ("--continue",)):
            cuts = [None] * 3
            async with proxy(self.broker, meddle) as uri:
                process = await self.begin("publish", uri, self.input, "--publisher", "p", "--batch", 10, *more)
                await told(process, "1000 rows stored")
                await self.end(process)
            self.assertEqual((cuts, await ids(self.broker)), ([], list(range(1000)) * runs))

    async def test_who_continues_does_not_take_the_rows_of_another_run_for_its_own(self):
        how = "--publisher", "p", "--continue", "--linger", 60_000
        is_greeted = is_over = False

        def meddle(data, is_answer):
            """From the first greeting until the other run is over nothing reaches the broker."""
            nonlocal is_greeted
            is_greeted |= b'{"streamcast"' in data
            data = data.replace(b"streamcast-run:", header)
            return data if is_answer or is_over or not is_greeted else None

        # As many rows as a batch has only the broker can tell apart, also after a restart. If it does not know runs, another count still tells.
        for header, count, why in (b"streamcast-run:", 100, "only the newest may"), (b"x:", 3, "somebody else publishes"):
            is_greeted = is_over = False
            async with proxy(self.broker, meddle) as uri:
                process = await self.begin("publish", uri, self.input, *how)
                await told(process, "trying again")
                await self.command("publish", self.broker.uri("r"), *how, given=lines(count))
                await self.broker.restart(kill=True)
                is_over = True
                self.assertRegex(await self.end(process, 3), f"{why}.*after 0 rows of this input")
        # Nor does who begins with the first row, unless the other has done so, too.
        header = b"streamcast-run:"
        for how, more, code in (("--publisher", "q"), ("--continue",), 3), (("--publisher", "s"), (), 0):
            is_greeted = is_over = False
            async with proxy(self.broker, meddle) as uri:
                process = await self.begin("publish", uri, self.input, *how, "--linger", 60_000)
                await told(process, "trying again")
                await self.command("publish", self.broker.uri("r"), *how, *more, given=lines(3))
                is_over = True
                self.assertEqual("only the newest may" in await self.end(process, code), code == 3)

    async def test_the_time_for_attempts_begins_anew_whenever_rows_are_settled(self):
        """It is shorter than one pause, so that no two failures in a row are got over."""
        hasty = "--window", 1, "--retry", 0.001
        async with proxy(self.broker, lambda data, is_answer: None if is_answer and b'{"ok"' in data else data) as uri:
            await self.command("publish", uri, self.input, "--publisher", "p", "--batch", 250, *hasty)
        self.assertEqual(await ids(self.broker), list(range(1000)))
        cuts = [b'{"ok"', b'{"error"']

        def meddle(data, is_answer):
            if not (cuts and is_answer and cuts[-1] in data):
                return data
            cuts.pop()

        async with proxy(self.broker, meddle) as uri:
            await self.command("publish", uri, "--batch", 1, *hasty, given=b'{"id":"x"}\n' + lines(1), code=1)
        self.assertEqual(cuts, [])

    async def test_an_interrupted_run_goes_on_as_it_advises(self):
        command = "publish", self.broker.uri("r"), "--publisher", "p"
        watcher, _ = await self.broker.attach("r")
        process = await self.begin(*command)
        process.stdin.write(lines(500))
        await asyncio.wait_for(watcher.first(), PATIENCE_S)
        process.send_signal(signal.SIGINT)
        await told(process, "run the same input again")
        await self.end(process, 130)
        await self.command(*command, self.input)
        self.assertEqual(await ids(self.broker), list(range(1000)))

    async def test_a_signal_after_the_last_reply_interrupts_nothing(self):
        _, greeting = await self.broker.attach("r", "?publish")

        async def never_close(peer):
            await peer.send(json.dumps(greeting))
            await peer.recv()
            peer.transport.pause_reading()
            await peer.send('{"ok":[1]}')
            # What comes next is its Close.
            await asyncio.to_thread(select.select, [peer.transport.get_extra_info("socket")], [], [], PATIENCE_S)
            process.terminate()
            await process.wait()
            peer.transport.abort()

        async with serve(never_close, "127.0.0.1", 0) as server:
            process = await self.begin("publish", f"ws://127.0.0.1:{server.sockets[0].getsockname()[1]}/r")
            await self.end(process, given=lines(1))

    async def test_a_broker_that_greets_and_closes_is_given_up_when_the_time_is_over(self):
        async with Broker(stream("r", A)) as broker:
            greeting = json.dumps((await broker.attach("r", "?publish"))[1])

        async def send_home(socket):
            await socket.send(greeting)
            await socket.close(1001)

        async with serve(send_home, "127.0.0.1", 0) as server:
            process = await self.begin("publish", f"ws://127.0.0.1:{server.sockets[0].getsockname()[1]}/r", "--retry", 1)
            self.assertEqual(await asyncio.wait_for(process.wait(), PATIENCE_S), 3)

    async def test_on_a_terminal_the_summary_takes_the_place_of_the_progress(self):
        screen, terminal = os.openpty()
        self.addCleanup(os.close, screen)
        self.addCleanup(os.close, terminal)
        await self.command("publish", self.broker.uri("r"), self.input, stderr=terminal)
        shown = b""
        while not shown.endswith(b"\n"):
            shown += os.read(screen, 1 << 16)
        self.assertRegex(shown, rb"^(\r\x1b\[K\d+ rows? stored[^\r\n]*)+\r\x1b\[K1000 rows stored[^\r\n]*\r\n$")


class Subscribe(Commands):
    async def test_pages_that_fail_midway_leave_no_gap_and_no_duplicate(self):
        # Each comes with the second page of an attempt.
        troubles, is_due = [b"404", b"410", b"503", None], False

        def meddle(data, is_answer):
            nonlocal is_due
            if not is_answer:
                is_due = bool(troubles) and b"&after=" in data
            elif is_due and data.startswith(b"HTTP/1.1 200"):
                return (status := troubles.pop()) and data.replace(b"200", status, 1)
            return data

        count = 60_000
        async with Broker(stream("r", A, max_replay=10)) as broker, proxy(broker, meddle) as uri:
            await broker.publish("r", *(rows(start, 1000) for start in range(0, count, 1000)))
            printed = await self.command("subscribe", uri, "--offset", 1, "--limit", count)
            self.assertEqual([json.loads(line)[0] for line in printed.splitlines()], list(range(1, count + 1)))
            self.assertEqual(troubles, [])
            troubles.append(b"500")
            self.assertIn("HTTP 500 instead of a page of rows", await self.command("subscribe", uri, "--offset", 1, code=3))

    async def test_a_filter_gives_each_match_once_through_an_empty_page_rows_that_come_meanwhile_and_a_lost_connection(self):
        def insert(*names: str) -> None:
            body = '{"entries":[%s]}' % ",".join(row(0, name) for name in names)
            self.assertEqual(status_of(broker, "POST", "/v1/streams/r/entries", body), 200)

        def meddle(data, is_answer):
            if not is_answer and b"/entries?" in data and b"&offset=" in data:
                # Without its one row, the answer is that of a search whose time was over before it had found any.
                return re.sub(rb"limit=\d+&where=[^&]*", b"limit=1", data)
            if is_answer and (found := re.search(rb'"entries":\[(.*"first".*)\]', data)):
                insert("no", "yes")
                return data.replace(found[1], b" " * len(found[1]))
            return cuts.pop() if is_answer and cuts and b'"name":"cut"' in data else data

        async def prints(*offsets: int) -> None:
            for offset in offsets:
                self.assertEqual(json.loads(await asyncio.wait_for(process.stdout.readline(), PATIENCE_S))[0], offset)

        cuts = [None]
        async with Broker(stream("r", A, max_replay=10)) as broker, proxy(broker, meddle) as uri:
            insert("first", *["yes", "no"] * 10)
            process = await self.begin("subscribe", uri, "--offset", 1, "--where", '{"name":["yes","cut"]}')
            await prints(*range(2, 21, 2), 23)
            insert("no", "yes")
            await prints(25)
            insert("no", "cut", "no", "yes")
            await prints(27, 29)
            self.assertEqual(cuts, [])

    async def test_a_cursor_is_not_taken_for_one_of_another_stream_that_is_long_enough(self):
        async with Broker(stream("r", A)) as broker:
            await broker.publish("r", rows(0, 5))
            command = "subscribe", broker.uri("r"), "--offset", 1, "--cursor", broker.home / "cursor", "--limit", 2
            await self.command(*command)
            kept = (broker.home / "cursor").read_text()
            broker.root = broker.home / "new"
            await broker.restart()
            await broker.publish("r", rows(0, 5))
            self.assertIn("another stream", await self.command(*command, code=3))
            self.assertEqual((broker.home / "cursor").read_text(), kept)


def declare(broker: Broker, name: str, schema: dict, **more):
    body = json.dumps({"schema": schema, "storage_profile": "local", "initialization": "create_if_absent"} | more)
    headers = {"If-None-Match": "*", "Idempotency-Key": name, "Content-Type": "application/json"}
    return http(broker.port, "PUT", f"/control/v1/streams/{name}", headers=headers, body=body.encode())


def revise(broker: Broker, path: str, revision: int, body: dict):
    headers = {"If-Match": f'"{revision}"', "Idempotency-Key": f"k{revision}", "Content-Type": "application/json"}
    return http(broker.port, "PUT", f"/control/v1/streams/{path}", headers=headers, body=json.dumps(body).encode())


async def carried_out(broker: Broker, name: str) -> None:
    """Waits until no operation of a stream is pending. The next change would do so for a quarter of a second only."""
    async with asyncio.timeout(PATIENCE_S):
        while json.loads((await http(broker.port, "GET", f"/control/v1/streams/{name}")).text)["pending"]:
            await asyncio.sleep(0.02)


class Remote(Commands):
    async def test_numbered_rows_are_allowed_later_and_the_stream_is_retired(self):
        async with Broker(registry={}) as broker:
            remote = "remote", "--broker", f"http://127.0.0.1:{broker.port}"
            publish = "publish", broker.uri("r"), "--publisher", "p"
            (broker.home / "schema").write_text(json.dumps(A))
            create = *remote, "create", "r", "--schema", broker.home / "schema"
            self.assertIn("`no`, which is no column", await self.command(*create, "--sort-by", "no", code=3))
            await self.command(*create)
            self.assertIn("takes no numbered rows", await self.command(*publish, code=3))
            await self.command(*remote, "stop", "r")
            view = json.loads(await self.command(*remote, "streams", "r"))
            self.assertEqual((await revise(broker, "r", view["revision"], view["definition"] | {"exactly_once": True})).code, 202)
            while json.loads((await http(broker.port, "GET", "/control/v1/streams/r")).text)["pending"]:
                pass
            await self.command(*remote, "serve", "r")
            for count in 2, 3:
                await self.command(*publish, given=lines(count))
            await self.command(*remote, "retire", "r")
            self.assertIn("retired", await self.command(*publish, given=lines(4), code=3))
            self.assertEqual(await ids(broker), [0, 1, 2])

    async def test_a_stream_that_is_created_without_waiting_comes_to_be_served(self):
        async with Broker(registry={}) as broker:
            (broker.home / "schema").write_text(json.dumps(A))
            create = "remote", "--broker", f"http://127.0.0.1:{broker.port}", "--wait", 0, "create", "--schema", broker.home / "schema"
            # Side by side, so that declarations have to stand in line.
            await asyncio.gather(*(self.command(*create, name) for name in ascii_lowercase))
            for name in ascii_lowercase:
                while json.loads((await http(broker.port, "GET", f"/control/v1/streams/{name}")).text)["pending"]:
                    pass
                self.assertEqual(await broker.publish(name, row(0)), [{"ok": [1]}])

    async def test_an_answer_that_cannot_be_read_is_no_empty_list(self):
        async with Broker(registry={}) as broker, proxy(broker, lambda data, _: data.replace(b'{"revision"', b'<"revision"')) as uri:
            address = uri.replace("ws:", "http:").removesuffix("/r")
            self.assertIn("cannot be read", await self.command("remote", "--broker", address, "streams", code=3))

    async def test_a_schema_is_shown_with_all_digits_of_64_bits(self):
        async with Broker(registry={}) as broker:
            schema = A | {"title": 2**64 - 1}
            (broker.home / "schema").write_text(json.dumps(schema))
            await self.remote(broker, "create", "r", "--schema", broker.home / "schema")
            self.assertEqual(json.loads(await self.remote(broker, "streams", "r"))["definition"]["schema"], schema)

    async def test_the_log_names_the_limit_of_a_schema_that_is_too_deep(self):
        async with Broker(registry={}) as broker:
            for levels, code in (129, 422), (128, 202):
                title = json.loads("[" * (levels - 1) + "]" * (levels - 1))
                self.assertEqual((await declare(broker, "r", A | {"title": title})).code, code)
            await broker.stop()
            self.assertEqual(broker.log_path.read_text().count("over 128 levels of JSON"), 1)

    async def test_large_declarations_are_listed_in_pages_that_can_be_read(self):
        async with Broker(**{"registry.control_max_bytes": 5 << 20}) as broker:
            for name, size in ("a", 4 << 20), ("b", 4 << 20), ("c", 0):
                self.assertEqual((await declare(broker, name, A | {"description": "x" * size})).code, 202)
            page = json.loads((await http(broker.port, "GET", "/control/v1/streams")).text)
            self.assertEqual([view["name"] for view in page["streams"]], ["a", "b"])
            self.assertEqual([line[0] for line in (await self.remote(broker, "streams")).splitlines()], ["a", "b", "c"])

    async def test_a_time_that_no_clock_has_is_refused_before_anything_is_sent(self):
        self.assertIn("--wait", await self.command("remote", "--wait", 2**64 - 1, "stop", "r", code=2))

    async def test_a_stop_does_not_wait_for_a_subscriber_that_was_dropped_before(self):
        async with Broker(registry={}) as broker:
            remote = "remote", "--broker", f"http://127.0.0.1:{broker.port}"
            (broker.home / "schema").write_text(json.dumps(A))
            await self.command(*remote, "create", "r", "--schema", broker.home / "schema")
            stalled, _ = await Stalled.open(broker, "r")
            self.addCleanup(stalled.abort)
            await until_dropped(broker, rows(0, 200, "x" * 200))
            await self.command(*remote, "stop", "r")
            self.assertNotIn("did not close in time", broker.log_path.read_text())

    async def test_a_list_begins_again_when_streams_change_between_its_pages(self):
        names = [f"s{number:03}" for number in range(202)]
        late = [names[0]]

        def declare(name):
            headers = {"If-None-Match": "*", "Idempotency-Key": name, "Content-Type": "application/json"}
            body = json.dumps({"schema": A, "storage_profile": "local", "initialization": "create_if_absent"})
            return status_of(broker, "PUT", f"/control/v1/streams/{name}", body, headers=headers)

        def meddle(data, is_answer):
            if late and not is_answer and b"&cursor=" in data:
                self.assertEqual(declare(late.pop()), 202)
            return data

        async with Broker(**{"registry.max_pending": len(names)}) as broker, proxy(broker, meddle) as uri:
            for name in names[1:]:
                self.assertEqual(declare(name), 202)
            listed = await self.command("remote", "--broker", uri.replace("ws:", "http:").removesuffix("/r"), "streams")
        self.assertEqual([line.split()[0] for line in listed.splitlines()], names)


class Keys(Commands):
    async def test_a_list_that_cannot_be_written_is_a_failure(self):
        file = "--file", self.enterContext(tempfile.TemporaryDirectory()) + "/keys.json"
        key = await self.command("keys", "add", "etl", "--grant", "data.read=a,b", "--expires", "90d", *file)
        self.assertRegex(await self.command("keys", "list", *file), rf"^{key.split('_')[1]} +etl +90 d left +data.read=a,b\n$")
        self.assertEqual(json.loads(await self.command("keys", "list", "--json", *file))["grants"], {"data.read": ["a", "b"]})
        with open("/dev/full", "wb") as full:
            self.assertEqual(await (await self.begin("keys", "list", *file, stdout=full)).wait(), 4)


class Check(Commands):
    async def test_keys_that_are_refused_are_not_repeated(self):
        config = Path(self.enterContext(tempfile.TemporaryDirectory())) / "streamcast.toml"
        for line in 'secret_access_key = "hush"', 'endpoint = "https://me:hush@s3.example.org"':
            config.write_text(f"[s3]\n{line}\n")
            said = await self.command("--check", "--config", config, code=2)
            self.assertIn("streamcast.toml:2:", said)
            self.assertNotIn("hush", said)


class Service(Commands):
    @unittest.skipIf(os.geteuid() != 0, "only root gives files away")
    async def test_all_that_root_has_served_belongs_to_the_owner_of_the_data_root(self):
        root = Path(self.enterContext(tempfile.TemporaryDirectory()))
        os.chown(root, 12_345, 54_321)
        async with Broker(stream("r", A), root=root, **{"registry.profiles.local.revision": "1"}) as broker:
            await broker.publish("r", rows(0, 10))
            for end in broker.stop, broker.start:
                await end()
            broker.kill()
            self.assertEqual([path.name for path in root.rglob("*") if path.lstat().st_uid != 12_345], [])

    @unittest.skipIf(len(os.sched_getaffinity(0)) < 2, "two shards need two cores")
    async def test_two_shards_share_one_socket_of_the_service_manager(self):
        home = self.enterContext(tempfile.TemporaryDirectory())
        listener = self.enterContext(socket.create_server(("127.0.0.1", 0)))
        manager = self.enterContext(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
        manager.bind(f"\0{home}")
        manager.settimeout(PATIENCE_S)
        first, second, *_ = os.sched_getaffinity(0)
        handed = "sh", "-c", f'LISTEN_PID=$$ LISTEN_FDS=1 NOTIFY_SOCKET=@{home} exec "$@" 3<&0 </dev/null', "sh"
        process = await self.begin("--cores", f"{first},{second}", "--writer-core", second, prefix=handed, stdin=listener, cwd=home)
        self.assertEqual(manager.recv(64), b"READY=1")
        self.assertIn('shard="1"', (await http(listener.getsockname()[1], "GET", "/metrics")).text)
        process.terminate()
        self.assertEqual(manager.recv(64), b"STOPPING=1")
        self.assertEqual(await asyncio.wait_for(process.wait(), PATIENCE_S), 0)
        # Clients wait there for the next start.
        socket.create_connection(listener.getsockname()).close()


if __name__ == "__main__":
    unittest.main()
