"""Concurrent `publish` runs that share one dead-letter file (`--refused`)."""

import asyncio
import fcntl
import json
import os
import signal
from contextlib import suppress
from pathlib import Path

from support.broker import TIMEOUT_S, A, Broker, eventually, proxy, row, stream
from support.cli_case import CliTestCase, lines, wait_for_stderr
from support.table_fixtures import ids

OTHER = json.dumps({"line": 1, "detail": "bad", "row": "{}", "publisher": "other", "stream": "r"}).encode() + b"\n"
CLOCK_NANOSLEEP = {"x86_64": "230", "aarch64": "115"}


def waits(process) -> bool:
    """Returns whether the process is sleeping between two attempts to take a file lock."""
    with suppress(FileNotFoundError, ProcessLookupError):
        return Path(f"/proc/{process.pid}/syscall").read_text().split()[0] == CLOCK_NANOSLEEP[os.uname().machine]
    return False


class SharedDeadLetterFile(CliTestCase):
    async def asyncSetUp(self):
        await super().asyncSetUp()
        self.broker = await self.enterAsyncContext(Broker(stream("r", A, exactly_once=True)))
        self.file = self.broker.home / "refused"
        self.words = "publish", self.broker.uri("r"), "--publisher", "p", "--refused", self.file

    async def test_partial_line_of_a_run_holding_the_lock_is_not_truncated(self):
        with open(self.file, "ab", buffering=0) as other:
            fcntl.lockf(other, fcntl.LOCK_EX, 1)
            other.write(OTHER[:20])
            process = await self.begin(*self.words, stdin=asyncio.subprocess.DEVNULL)
            await eventually(lambda: process.returncode is not None or waits(process), "the process neither blocked on the file nor exited")
            other.write(OTHER[20:])
        self.assertEqual(await process.wait(), 0)
        self.assertEqual(self.file.read_bytes(), OTHER)

    async def test_publish_does_not_block_on_a_flock_held_by_its_wrapper(self):
        await self.command(*self.words, prefix=("flock", "--no-fork", self.file), given=lines(1))

    async def test_sigterm_interrupts_the_wait_for_the_file_lock(self):
        process = await self.begin(*self.words)
        process.stdin.write(b"no row\n")
        await eventually(lambda: self.file.exists() and self.file.read_bytes().endswith(b"\n"), "no row was written to the dead-letter file")
        with open(self.file, "ab") as other:
            fcntl.lockf(other, fcntl.LOCK_EX, 1)
            process.stdin.write(b"nor this\n")
            await eventually(lambda: waits(process), "the process did not block on the file")
            process.terminate()
            self.assertIn("during shutdown [dead_letter_io]", await self.end(process, 4))

    async def test_partial_line_left_by_another_run_does_not_corrupt_the_next_entry(self):
        process = await self.begin(*self.words)
        process.stdin.write(b"no row\n")
        await eventually(lambda: self.file.exists() and self.file.read_bytes().endswith(b"\n"), "no row was written to the dead-letter file")
        with open(self.file, "ab") as other:
            other.write(OTHER[:20])
        rest = b'{"no":"column"}\n' + lines(3)
        await self.end(process, 1, rest)
        await self.command(*self.words, given=b"no row\n" + rest)
        self.assertEqual(await ids(self.broker), [0, 1, 2])

    async def test_run_with_the_wrong_input_does_not_make_a_later_run_skip_rows(self):
        await self.command(*self.words, given=lines(5))
        output = await self.command(*self.words, code=1, given=b"id\n1\n2\n")
        self.assertEqual(self.file.read_bytes(), b"")
        self.assertIn("line 1 is not a valid row", output)
        await self.command(*self.words, given=lines(10))
        self.assertEqual(await ids(self.broker), list(range(10)))

    async def test_row_stored_by_a_concurrent_run_is_not_dead_lettered(self):
        """The first run is paused with a rejection in flight while the broker's size limit is raised to accept that row."""
        given, is_stopped = f"{row(0)}\n{row(1, 'x' * 300)}\n{row(2)}\n".encode(), False

        def stop_at_the_refusal(data: bytes, _) -> bytes:
            nonlocal is_stopped
            if b"too_big" in data and not is_stopped:
                first.send_signal(signal.SIGSTOP)
                is_stopped = True
            return data

        async def restart(limit: int) -> None:
            self.broker.config["streams"] = [stream("r", A, exactly_once=True, max_message_bytes=limit)]
            await self.broker.restart()

        await restart(200)
        async with proxy(self.broker, stop_at_the_refusal) as uri:
            first = await self.begin("publish", uri, *self.words[2:], "--batch", 1)
            first.stdin.write(given)
            first.stdin.close()
            await eventually(lambda: is_stopped, "the expected rejection did not occur")
            await restart(2000)
            second = await self.begin(*self.words)
            _, output = await second.communicate(given)
            first.send_signal(signal.SIGCONT)
            await first.wait()
        await self.command(*self.words, given=given + f"{row(3)}\n{row(4)}\n".encode())
        self.assertEqual((await ids(self.broker))[-3:], [2, 3, 4])
        self.assertEqual((second.returncode, b"[dead_letter_in_use]" in output), (4, True), output)

    async def test_run_waiting_for_the_broker_locks_out_only_its_own_publisher_id(self):
        async with proxy(self.broker, lambda *_: None) as uri:
            await wait_for_stderr(await self.begin("publish", uri, *self.words[2:], "--wait", TIMEOUT_S), "retrying in")
            self.assertIn("[dead_letter_in_use]", await self.command(*self.words, code=4))
            await self.command("publish", self.broker.uri("r"), "--publisher", "q", "--refused", self.file, given=lines(1))
