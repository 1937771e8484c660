"""CLI commands exit on a signal and report their progress, even when their output is blocked or closed."""

import asyncio
import os
import re
import select
import signal
import socket
import subprocess
import tempfile
import unittest
from contextlib import suppress
from pathlib import Path

from websockets.asyncio.client import connect

from support.broker import ADAPTER, TIMEOUT_S, A, Broker, eventually, rows, stream
from support.cli_case import CliTestCase, lines


class SignalsAndBlockedOutput(CliTestCase):
    def full_pipe(self) -> int:
        out, into = os.pipe()
        self.addCleanup(os.close, out)
        self.addCleanup(os.close, into)
        os.set_blocking(into, False)
        with self.assertRaises(BlockingIOError):
            for _ in range(1 << 16):
                os.write(into, bytes(4096))
        os.set_blocking(into, True)
        return into

    async def ends(self, process, number: int, code: int) -> None:
        def is_listening() -> bool:
            with open(f"/proc/{process.pid}/status") as status:
                return int(status.read().split("SigCgt:")[1].split()[0], 16) >> (number - 1) & 1

        await eventually(is_listening, "the signal handler was not installed")
        # The handler is installed just before its action is registered. The process first sleeps after both.
        await eventually(lambda: ") S " in Path(f"/proc/{process.pid}/stat").read_text(), "the process did not block")
        process.send_signal(number)
        self.assertEqual(await asyncio.wait_for(process.wait(), 30), code)

    async def test_sigterm_ends_commands_whose_output_pipe_is_full(self):
        async with Broker(stream("r", A)) as broker:
            await broker.publish("r", rows(1, 3))
            uri, full = f"ws://127.0.0.1:{broker.port}/r", self.full_pipe()
            await self.ends(await self.begin("publish", uri, stderr=full), signal.SIGTERM, 130)
            await self.ends(await self.begin("demo", "--listen", "127.0.0.1:0", stdout=full), signal.SIGTERM, 0)

    async def test_publish_exits_when_its_dead_letter_pipe_is_full_or_closed(self):
        async with Broker(stream("r", A)) as broker:
            (broker.home / "bad").write_text('{"bad":1}\n' * 5000)
            args = "publish", broker.uri("r"), broker.home / "bad", "--refused", "/dev/stdout"
            for has_left in (False, True):
                out, into = os.pipe()
                with open(out, "rb", 0) as reader, open(into, "wb"):
                    publisher = await self.begin(*args, stdout=into)
                    await asyncio.to_thread(reader.read, 1)
                    if has_left:
                        reader.close()
                        self.assertIn("[dead_letter_io]", await self.end(publisher, 4))
                    else:
                        await eventually(lambda: not select.select([], [into], [], 0)[1], "the pipe did not fill up")
                        publisher.terminate()
                        # The exit code is 130 if it has not reached the next row yet.
                        self.assertIn(await asyncio.wait_for(publisher.wait(), TIMEOUT_S), (4, 130))

    async def test_sighup_interrupts_publish(self):
        async with Broker(stream("r", A)) as broker:
            publisher = await self.begin("publish", f"ws://127.0.0.1:{broker.port}/r", prefix=("env", "--default-signal=HUP"))
            await self.ends(publisher, signal.SIGHUP, 130)

    async def test_demo_removes_its_directory_after_repeated_sigint(self):
        home = self.enterContext(tempfile.TemporaryDirectory())
        demo = await self.begin("demo", "--listen", "127.0.0.1:0", env=os.environ | {"TMPDIR": home})
        await asyncio.wait_for(demo.stdout.readuntil(b"http://127.0.0.1:"), TIMEOUT_S)
        port = int(re.match(rb"\d+", await demo.stdout.readline())[0])
        # This peer never answers the Close frame, which keeps the shutdown waiting.
        async with connect(f"ws://127.0.0.1:{port}/trades", close_timeout=0) as silent:
            silent.transport.pause_reading()
            self.assertEqual(len(os.listdir(home)), 1)
            demo.send_signal(signal.SIGINT)
            while demo.returncode is None:
                await asyncio.sleep(0.05)
                with suppress(ProcessLookupError):
                    demo.send_signal(signal.SIGINT)
        self.assertIn(demo.returncode, (0, 130))
        self.assertEqual(os.listdir(home), [])

    async def test_interrupted_doctor_leaves_no_file(self):
        home = self.enterContext(tempfile.TemporaryDirectory())
        # Retry if the command finishes before its temporary file is seen.
        for _ in range(100):
            doctor = subprocess.Popen([ADAPTER.program(), "doctor", "--root", home], stdout=subprocess.DEVNULL)
            while doctor.poll() is None and not os.listdir(home):
                pass
            doctor.terminate()
            if doctor.wait() == -signal.SIGTERM:
                return self.assertEqual(os.listdir(home), [])
        self.fail("the command always finished before the signal")

    async def test_ingest_reports_loaded_rows_on_stderr_when_stdout_is_full(self):
        async with Broker(stream("r", A)) as broker:
            await broker.stop()
            (broker.home / "rows.ndjson").write_bytes(lines(2))
            with open("/dev/full", "w") as full:
                output = await self.command("ingest", "r", broker.home / "rows.ndjson", "--root", broker.root, stdout=full, code=4)
            self.assertIn("2 rows loaded", output)


@unittest.skipIf(subprocess.run("unshare --mount --pid --fork true", shell=True, capture_output=True).returncode, "needs namespaces")
class SignalsInNamespaces(CliTestCase):
    async def test_sigterm_does_not_wait_for_a_dns_lookup(self):
        with socket.socket(type=socket.SOCK_DGRAM) as silent, tempfile.NamedTemporaryFile("w") as settings:
            address = "127.53.%d.%d" % divmod(os.getpid() % 65536, 256)
            silent.bind((address, 53))
            silent.settimeout(TIMEOUT_S)
            print(f"nameserver {address}\noptions timeout:30 attempts:5", file=settings, flush=True)
            prefix = "unshare", "--mount", "sh", "-c", f'mount --bind {settings.name} /etc/resolv.conf && exec "$@"', "-"
            subscriber = await self.begin("subscribe", "ws://broker.example/r", "--wait", str(TIMEOUT_S), prefix=prefix)
            await asyncio.to_thread(silent.recv, 512)
            subscriber.terminate()
            await self.end(subscriber)

    async def test_sigint_interrupts_a_command_running_as_pid_1(self):
        with socket.create_server(("127.0.0.1", 0)) as silent:
            silent.settimeout(TIMEOUT_S)
            args = "streams", "--url", f"http://127.0.0.1:{silent.getsockname()[1]}"
            # The signal goes to the group; unshare waits for its child and passes the status on.
            command = await self.begin(*args, prefix=("unshare", "--pid", "--kill-child"), start_new_session=True)
            with (await asyncio.to_thread(silent.accept))[0]:
                os.killpg(command.pid, signal.SIGINT)
                await self.end(command, 130)
