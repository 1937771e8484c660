"""`publish` and `subscribe` across a broker restart that changes the stream's settings."""

from support.broker import A, Broker, row, rows, stream
from support.cli_case import CliTestCase, wait_for_stderr
from support.table_fixtures import ids


class RestartWithNewSettings(CliTestCase):
    async def test_large_row_is_published_after_the_size_limit_is_raised(self):
        async with Broker(stream("r", A, max_message_bytes=200)) as broker:
            subscriber, _ = await broker.attach("r")
            process = await self.begin("publish", broker.uri("r"))
            process.stdin.write(f"{row(0, 'x' * 300)}\n{row(1)}\n".encode())
            await subscriber.take()
            subscriber.close()
            broker.config["streams"] = [stream("r", A, max_message_bytes=2000)]
            await broker.restart()
            await wait_for_stderr(process, "retrying in")
            await self.end(process, 1, f"{row(2, 'x' * 300)}\n".encode())
            self.assertEqual(await ids(broker), [1, 2])

    async def test_cursor_is_saved_after_the_stream_becomes_durable(self):
        async with Broker(stream("r", A, durable=False)) as broker:
            cursor = broker.home / "cursor"
            process = await self.begin("subscribe", broker.uri("r"), "--cursor", cursor, "--limit", 1)
            await wait_for_stderr(process, "no cursor is kept")
            broker.config["streams"] = [stream("r", A)]
            await broker.restart()
            await wait_for_stderr(process, "connected to")
            await broker.publish("r", rows(0, 3))
            await self.end(process)
            self.assertEqual(cursor.exists() and cursor.read_text(), "1\n")
