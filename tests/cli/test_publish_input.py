"""`publish` stores its input in order, and skips only the rows that it has stored itself."""

import json

from support.broker import A, Broker, http, proxy, row, stream
from support.cli_case import CliTestCase, lines
from support.table_fixtures import ids


def text(*numbers: int | None) -> bytes:
    """One line per number. None stands for a row that violates the schema."""
    return "".join(('{"id":"x"}' if number is None else row(number)) + "\n" for number in numbers).encode()


class PublishInput(CliTestCase):
    async def asyncSetUp(self):
        await super().asyncSetUp()
        self.broker = await self.enterAsyncContext(Broker(stream("r", A, exactly_once=True)))

    def publish(self, given: bytes, *options, code: int = 0):
        return self.command("publish", self.broker.uri("r"), *options, given=given, code=code)

    async def test_rows_around_rejected_ones_keep_their_order(self):
        changed = await http(self.broker.port, "PATCH", "/v1/streams/r", body=b'{"validator":"entry.id % 101 != 7"}')
        self.assertEqual(changed.code, 200)
        given = text(*(None if number % 97 == 3 else number for number in range(1000)))
        valid = [number for number in range(1000) if number % 97 != 3 and number % 101 != 7]
        for runs, options in enumerate([(), ("--batch", 30), ("--publisher", "p")], 1):
            refused = self.broker.home / f"refused-{runs}"
            await self.publish(given, *options, "--refused", refused, code=1)
            self.assertEqual(await ids(self.broker), valid * runs)
            self.assertEqual([json.loads(line)["line"] - 1 for line in refused.read_text().splitlines()], sorted({*range(1000)} - {*valid}))

    async def test_other_input_is_refused_wherever_it_differs(self):
        await self.publish(text(1, 2, 3), "--publisher", "p")
        await self.broker.restart(kill=True)
        for other in (9, 2, 3, 4), (1, 9, 3, 4), (1, 2, 9), (1, 3, 2, 4), (9,):
            self.assertIn("[publish_other_input]", await self.publish(text(*other), "--publisher", "p", code=1))
        await self.publish(text(1, 2, 3), "--publisher", "p")
        await self.publish(text(1, 2, 3, 4, 5), "--publisher", "p", "--batch", 1)
        self.assertEqual(await ids(self.broker), [1, 2, 3, 4, 5])

    async def test_other_input_on_a_pipe_is_refused_at_its_first_row(self):
        await self.publish(lines(50), "--publisher", "p")
        process = await self.begin("publish", self.broker.uri("r"), "--publisher", "p")
        process.stdin.write(text(50))
        self.assertEqual(await process.wait(), 1)

    async def test_rerun_without_the_dead_letter_file_is_refused(self):
        given, refused = text(1, None, 3, 4), ("--refused", self.broker.home / "refused")
        await self.publish(given, "--publisher", "p", *refused, code=1)
        self.assertIn("[publish_other_input]", await self.publish(given, "--publisher", "p", code=1))
        await self.publish(given + text(5), "--publisher", "p", *refused)
        self.assertEqual(await ids(self.broker), [1, 3, 4, 5])

    async def test_corrected_row_resumes_the_input(self):
        await self.publish(text(1, 2, None, 4), "--publisher", "p", code=1)
        await self.publish(text(1, 2, 3, 4), "--publisher", "p")
        self.assertEqual(await ids(self.broker), [1, 2, 3, 4])

    async def test_rows_without_a_digest_are_skipped_only_on_request(self):
        async with proxy(self.broker, lambda data, _: data.replace(b"streamcast-run:", b"x:")) as uri:
            await self.command("publish", uri, "--publisher", "p", given=lines(2))
            self.assertIn("[publish_other_input]", await self.command("publish", uri, "--publisher", "p", given=lines(3), code=1))
        await self.publish(lines(3), "--publisher", "p", code=1)
        await self.publish(lines(3), "--publisher", "p", "--skip-unverified")
        await self.publish(lines(4), "--publisher", "p")
        self.assertEqual(await ids(self.broker), [0, 1, 2, 3])
