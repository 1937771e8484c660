"""A refused or failed upgrade leaves the broker serving, and a crash during one loses no acknowledged row."""

import asyncio
import json
import os
import re
import signal
import socket
import subprocess
import sys
import unittest

from harness.server import dying_with_parent
from support.broker import TIMEOUT_S, A, AsyncTestCase, Broker, Closed, eventually, http, row, stream
from upgrade.fixtures import BINARY, Publisher, ids, run_upgrade, script, upgrade, wrapper

STREAM = stream("r", A, exactly_once=True, max_replay=None, max_backlog=1_000_000)


class Failures(AsyncTestCase):
    async def asyncSetUp(self):
        await super().asyncSetUp()
        self.broker = await self.enterAsyncContext(Broker(STREAM))
        self.subscriber, _ = await self.broker.attach("r")
        self.publisher = await Publisher("r", 0, "p", pause_s=0.05).start(self.broker)
        self.config = self.broker.home / "streamcast.toml"

    async def fails(self, expected: str, *args) -> None:
        done = await run_upgrade(self.broker, *args)
        self.assertNotEqual(done.returncode, 0)
        self.assertIn(expected, done.stderr)
        await self.publisher.progress()

    async def assert_nothing_is_lost(self, *, starts: int) -> None:
        """Checks how often the broker has started, and that it can still be upgraded."""
        self.assertEqual(self.broker.log_path.read_text().count('"serving"'), starts)
        await upgrade(self.broker)
        await self.publisher.progress()
        await self.publisher.stop()
        self.assertEqual(await ids(self.subscriber, self.publisher.sent), list(range(self.publisher.sent)))
        self.assertEqual(await self.broker.stop(), 0)

    async def test_broken_binaries_change_nothing(self):
        truncated, writable, text = (script(self.broker, f'exec {BINARY} "$@"', name) for name in ("truncated", "writable", "text"))
        with open(BINARY, "rb") as binary:
            truncated.write_bytes(binary.read(1 << 16))
        writable.chmod(0o757)
        text.chmod(0o644)
        os.mkfifo(self.broker.home / "fifo")
        for binary, expected in [
            (self.broker.home / "missing", "No such file"),
            (self.broker.home / "fifo", "not a regular file"),
            (truncated, "upgrade_check_failed"),
            (writable, "writable"),
            (text, "Permission denied"),
            (script(self.broker, "echo no library >&2; exit 127", "failing"), "no library"),
            (script(self.broker, "exit 0", "silent"), "does not support upgrades"),
            (script(self.broker, "exec yes", "endless"), "does not end"),
            (wrapper(self.broker, in_check="export STREAMCAST_UPGRADE_CHECK=99"), "version 99"),
        ]:
            await self.fails(expected, "--binary", binary)
        await self.assert_nothing_is_lost(starts=1)

    async def test_failed_execve_resumes_the_old_program(self):
        await self.fails("cannot execute the binary", "--binary", wrapper(self.broker, in_check='chmod 644 "$0"'))
        await self.assert_nothing_is_lost(starts=2)

    async def test_program_that_cannot_start_returns_to_the_old_one(self):
        broken = wrapper(self.broker, in_start='set -- "$@" --keys /missing')
        await self.fails("the binary cannot start", "--binary", broken)
        await self.assert_nothing_is_lost(starts=2)

    async def test_program_that_cannot_start_undoes_its_format_migration(self):
        other = self.broker.home / "other.toml"
        other.write_text("[[stream]]\nname = 'r'\ndurable = false\n")
        to_format_12 = self.broker.home / "format.py"
        to_format_12.write_text(f"""import sqlite3
journal = sqlite3.connect("{self.broker.root}/journal.db")
journal.executescript("ALTER TABLE streams DROP unique_key; ALTER TABLE streams DROP is_stable")
journal.executescript("DROP TABLE unique_keys; DROP TABLE loads; DROP TABLE view_progress; ALTER TABLE streams DROP view; PRAGMA user_version = 12")
journal.close()
""")
        arguments = f"--config {other} --root {self.broker.root} --listen 127.0.0.1:{self.broker.port}"
        broken = wrapper(self.broker, in_start=f"{sys.executable} {to_format_12}; set -- {arguments}")
        await self.fails("the binary cannot start", "--binary", broken)
        # The previous program is the same build, so it finds format 12 and migrates it too.
        self.assertEqual(self.broker.log_path.read_text().count("migrating the journal format"), 2)
        await self.assert_nothing_is_lost(starts=2)

    async def test_only_harmless_settings_may_change(self):
        before = self.config.read_text()
        for text, expected in [(before + "[[stream]]\nname = 'new'\n", "stream"), ("control_listen = '127.0.0.1:1'\n" + before, "control_listen"),
                               ("nonsense", "is invalid")]:
            self.config.write_text(text)
            await self.fails(expected)
        self.config.write_text("max_connections = 77\n" + before)
        await upgrade(self.broker)
        self.assertEqual((await self.broker.metrics())["streamcast_max_connections"], 77)
        await self.assert_nothing_is_lost(starts=2)

    async def test_root_stays_locked_and_a_stop_signal_is_kept_between_the_programs(self):
        reached, proceed = self.broker.home / "reached", self.broker.home / "proceed"
        # A shell would unblock the signals.
        held = self.broker.home / "held"
        held.write_text(f"""#!{sys.executable}
import os, sys, time
if "--check" not in sys.argv:
    open("{reached}", "w")
    while not os.path.exists("{proceed}"):
        time.sleep(0.01)
os.execv("{BINARY}", sys.argv)
""")
        held.chmod(0o755)
        upgrading = asyncio.ensure_future(run_upgrade(self.broker, "--binary", held))
        await eventually(reached.exists, "the new program did not run")
        other = [BINARY, "--root", self.broker.root, "--listen", "127.0.0.1:0"]
        self.assertIn("in use", subprocess.run(other, capture_output=True, text=True, timeout=TIMEOUT_S).stderr)
        self.broker.signal(signal.SIGTERM)
        proceed.touch()
        await eventually(lambda: not self.broker.alive, "the signal was lost")
        self.assertEqual(self.broker.process.returncode, 0)
        await upgrading

    async def test_second_upgrade_is_refused_during_the_check(self):
        reached, proceed = self.broker.home / "reached", self.broker.home / "proceed"
        slow = wrapper(self.broker, in_check=f"touch {reached}; until [ -e {proceed} ]; do sleep 0.05; done")
        upgrading = asyncio.ensure_future(upgrade(self.broker, "--binary", slow))
        await eventually(reached.exists, "the check did not run")
        await self.fails("another upgrade is in progress")
        # The file that was checked is the one that is executed.
        script(self.broker, "exit 1", "replacement").rename(slow)
        proceed.touch()
        await upgrading
        await self.assert_nothing_is_lost(starts=2)


class Privileges(AsyncTestCase):
    async def test_administrator_on_the_network_cannot_name_a_binary(self):
        async with Broker(STREAM, **{"registry.profiles.local.revision": "1"}) as broker:
            ran = broker.home / "ran"
            body = json.dumps({"start": {"id": "a", "binary": str(script(broker, f"touch {ran}"))}}).encode()
            self.assertEqual((await http(broker.port, "POST", "/v1/admin/status", body=b"{}")).code, 200)
            self.assertEqual((await http(broker.port, "POST", "/v1/admin/upgrade", body=body)).code, 400)
            self.assertFalse(ran.exists())

    @unittest.skipUnless(os.geteuid() == 0, "needs another user")
    async def test_owner_of_the_data_root_cannot_run_code_as_root(self):
        async with Broker(STREAM) as broker:
            await broker.ready()
            ran = broker.home / "ran"
            foreign = script(broker, f"touch {ran}")
            broker.home.chmod(0o755)
            for path in broker.root, broker.root / ".admin.sock":
                os.chown(path, 12345, 12345)
            body = json.dumps({"start": {"id": "a", "binary": str(foreign)}})
            curl = ["curl", "-q", "-s", "--noproxy", "*", "--unix-socket", broker.root / ".admin.sock", "http://localhost/v1/admin/upgrade", "-d", body]
            answer = subprocess.run(curl, user=12345, capture_output=True, text=True, timeout=TIMEOUT_S)
            self.assertIn("neither root nor the broker's user", answer.stdout)
            os.chown(foreign, 12345, 12345)
            self.assertIn("owned by neither", (await run_upgrade(broker, "--binary", foreign)).stderr)
            self.assertFalse(ran.exists())


class Crashes(AsyncTestCase):
    async def crash_at(self, old: str, new: str) -> list[tuple[str, str]]:
        """Upgrades under load with the given STREAMCAST_STEPS in each program. Returns the printed steps."""
        async with Broker(STREAM, prefix=["env", f"STREAMCAST_STEPS={old}"]) as broker:
            publishers = [await Publisher("r", 0, "p").start(broker), await Publisher("r", 10**9).start(broker)]
            await asyncio.gather(*(publisher.progress() for publisher in publishers))
            done = await run_upgrade(broker, "--binary", wrapper(broker, in_start=f"export STREAMCAST_STEPS={new}"))
            if old == "print":
                return re.findall(r"step (\d+): upgrade: (.*)", broker.log_path.read_text())
            self.assertIn("the broker has exited", done.stderr)
            self.assertEqual(broker.process.wait(TIMEOUT_S), -signal.SIGKILL)
            for publisher in publishers:
                with self.assertRaises(Closed):
                    await publisher.task
            broker.prefix = []
            await broker.start()
            stored = {offset: row["id"] for offset, _, row in await broker.log_of("r")}
            for publisher in publishers:
                self.assertLessEqual(publisher.acknowledged().items(), stored.items())
                own = [id for id in stored.values() if id // 10**9 == publisher.first_id // 10**9]
                self.assertEqual(own, list(range(publisher.first_id, publisher.first_id + len(own))))
            _, greeting = await broker.attach("r", "?publish&publisher=p")
            self.assertEqual(greeting["publisher"]["last_seq"], sum(id < 10**9 for id in stored.values()))
            return []

    async def test_crash_between_any_two_steps(self):
        steps = await self.crash_at("print", "print")
        names = [name for _, name in steps]
        self.assertEqual(len(names), 7, names)
        first_new = names.index("list read")
        for index, (number, name) in enumerate(steps):
            with self.subTest(name):
                await (self.crash_at(number, "") if index < first_new else self.crash_at("", number))


class ServiceManager(AsyncTestCase):
    async def test_activated_socket_and_control_listener_are_kept_and_no_stop_is_announced(self):
        broker = Broker()
        self.addAsyncCleanup(broker.__aexit__)
        notify = self.enterContext(socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM))
        notify.bind(str(broker.home / "notify"))
        notify.settimeout(TIMEOUT_S)
        config = broker.home / "streamcast.toml"
        config.write_text("control_listen = '127.0.0.1:0'\n[registry.profiles.local]\nrevision = '1'\n[[stream]]\nname = 'r'\ndurable = true\n")
        activate = f'LISTEN_PID=$$ LISTEN_FDS=1 NOTIFY_SOCKET={broker.home}/notify exec "$@" 3<&0 </dev/null'
        command = [*dying_with_parent(), "sh", "-c", activate, "sh", BINARY, "serve", "--config", config, "--root", broker.root]
        with socket.create_server(("127.0.0.1", broker.port)) as listener, open(broker.log_path, "w") as log:
            broker.process = subprocess.Popen(command, stdin=listener, stdout=log, stderr=log, start_new_session=True)
        self.assertEqual(notify.recv(100).strip(), b"READY=1")
        control = int(re.search(r"control API on \S+:(\d+)", broker.log_path.read_text())[1])
        peer, _ = await broker.attach("r")
        for _ in range(2):
            await upgrade(broker)
            self.assertEqual(notify.recv(100).strip(), b"READY=1")
        await broker.publish("r", row(1))
        self.assertEqual(await ids(peer, 1), [1])
        self.assertEqual((await http(control, "POST", "/v1/admin/status", body=b"{}")).code, 200)
        self.assertEqual(await broker.stop(), 0)
        self.assertEqual(notify.recv(100).strip(), b"STOPPING=1")
