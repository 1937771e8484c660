"""Several runs of `publish` that set their refused rows aside in one file (operations.md)."""

import asyncio
import fcntl
import json
import os
import signal
from contextlib import suppress
from pathlib import Path

from broker import PATIENCE_S, A, Broker, eventually, stream
from test_commands import Commands, lines, proxy, told
from test_places import ids

OTHER = json.dumps({"line": 1, "detail": "bad", "row": "{}", "publisher": "other", "stream": "r"}).encode() + b"\n"
CLOCK_NANOSLEEP = {"x86_64": "230", "aarch64": "115"}


def waits(process) -> bool:
    """Whether it is between two attempts to get a lock."""
    with suppress(FileNotFoundError, ProcessLookupError):
        return Path(f"/proc/{process.pid}/syscall").read_text().split()[0] == CLOCK_NANOSLEEP[os.uname().machine]
    return False


class SharedFile(Commands):
    async def asyncSetUp(self):
        await super().asyncSetUp()
        self.broker = await self.enterAsyncContext(Broker(stream("r", A, exactly_once=True)))
        self.file = self.broker.home / "refused"
        self.words = "publish", self.broker.uri("r"), "--publisher", "p", "--refused", self.file

    async def test_a_line_that_another_run_is_writing_is_not_cut_off(self):
        with open(self.file, "ab", buffering=0) as other:
            fcntl.lockf(other, fcntl.LOCK_EX)
            other.write(OTHER[:20])
            process = await self.begin(*self.words, stdin=asyncio.subprocess.DEVNULL)
            await eventually(lambda: process.returncode is not None or waits(process), "it neither waits for the file nor ends")
            other.write(OTHER[20:])
        self.assertEqual(await process.wait(), 0)
        self.assertEqual(self.file.read_bytes(), OTHER)

    async def test_a_run_does_not_wait_for_the_flock_that_has_begun_it(self):
        await self.command(*self.words, prefix=("flock", "--no-fork", self.file), given=lines(1))

    async def test_a_signal_ends_the_wait_for_the_file(self):
        process = await self.begin(*self.words)
        process.stdin.write(b"no row\n")
        await eventually(lambda: self.file.exists() and self.file.read_bytes().endswith(b"\n"), "nothing is set aside")
        with open(self.file, "ab") as other:
            fcntl.lockf(other, fcntl.LOCK_EX)
            process.stdin.write(b"nor this\n")
            await eventually(lambda: waits(process), "it does not wait for the file")
            process.terminate()
            self.assertIn("the command is to end", await self.end(process, 4))

    async def test_half_a_line_that_another_run_leaves_does_not_spoil_the_next(self):
        process = await self.begin(*self.words)
        process.stdin.write(b"no row\n")
        await eventually(lambda: self.file.exists() and self.file.read_bytes().endswith(b"\n"), "nothing is set aside")
        with open(self.file, "ab") as other:
            other.write(OTHER[:20])
        rest = b'{"no":"column"}\n' + lines(3)
        await self.end(process, 1, rest)
        await self.command(*self.words, given=b"no row\n" + rest)
        self.assertEqual(await ids(self.broker), [0, 1, 2])

    async def beside_another_run(self, is_cut) -> None:
        """A run is kept from the broker, by the bytes that `is_cut`, until another has published the same input."""
        given, is_away = self.broker.home / "input", True
        given.write_bytes(b'{"id":"x"}\n' + lines(3))
        async with proxy(self.broker, lambda data, _: None if is_away and is_cut(data) else data) as uri:
            process = await self.begin("publish", uri, *self.words[2:], given, "--wait", PATIENCE_S)
            await told(process, "trying again")
            process.send_signal(signal.SIGSTOP)
            await self.command(*self.words, given, code=1)
            is_away = False
            process.send_signal(signal.SIGCONT)
            said = await asyncio.wait_for(process.stderr.read(), PATIENCE_S)
        self.assertEqual(await ids(self.broker), [0, 1, 2])
        self.assertEqual((await process.wait(), b"another run" in said), (3, True), said)
        await self.command(*self.words, given)
        self.assertEqual(await ids(self.broker), [0, 1, 2])

    async def test_a_line_that_is_set_aside_while_a_run_waits_for_the_broker_is_not_counted(self):
        await self.beside_another_run(lambda data: True)

    async def test_a_line_that_is_set_aside_while_a_run_has_lost_its_connection_is_not_counted(self):
        await self.beside_another_run(lambda data: data.startswith(b"\x81") and b'"error"' in data)
