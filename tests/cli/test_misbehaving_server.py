"""CLI commands against a server that is not a broker, or is a faulty one: each exits with a clear error."""

import asyncio
import json
import re
from contextlib import asynccontextmanager

from websockets.asyncio.server import serve

from support.cli_case import CliTestCase

GREETING = {"streamcast": 4, "stream": "r", "end_offset": 9, "stream_id": "one"}


@asynccontextmanager
async def server(handler=None, page: dict | None = None):
    """Yields the address of a fake server that handles WebSockets with `handler` and answers other requests with `page`."""

    def answer(peer, request):
        return None if "Upgrade" in request.headers else peer.respond(200, json.dumps(page))

    async with serve(handler, "127.0.0.1", 0, process_request=answer) as listener:
        yield f"127.0.0.1:{listener.sockets[0].getsockname()[1]}"


async def too_old(peer):
    if "offset=" in peer.request.path:
        await peer.close(4416, '{"error":"not_replayable","why":"too_old"}')
    else:
        await peer.send(json.dumps(GREETING))


class MisbehavingServer(CliTestCase):
    async def test_subscribe_fails_on_pages_that_make_no_progress(self):
        first = [{"offset": 1, "ts": 1, "entry": {}}]
        for entries, head, reason in (first, "z", "got offset 1, expected at least 2"), ([], "z", "does not advance"), ([], "a", "[replay_too_old]"):
            with self.subTest(reason):
                async with server(too_old, {"entries": entries, "cursor": "a", "head": head}) as at:
                    self.assertIn(reason, await self.command("subscribe", f"ws://{at}/r", "--offset", 1, "--limit", 2, "-q", code=3))

    async def test_stream_commands_reject_malformed_admin_api_responses(self):
        async def agree(reader, writer):
            head = await reader.readuntil(b"\r\n\r\n")
            await reader.readexactly(sum(map(int, re.findall(rb"content-length: (\d+)", head))))
            writer.write(b"HTTP/1.1 200 OK\r\nConnection: close\r\n\r\n" + page)
            writer.close()

        async with await asyncio.start_server(agree, "127.0.0.1") as listener:
            url = f"http://127.0.0.1:{listener.sockets[0].getsockname()[1]}"
            for page, reason in (b"<html>", "has no result"), (b'{"progress":null}\n', "has no result"), (b'{"result":{}}\n', "missing field"):
                with self.subTest(page):
                    self.assertIn(reason, await self.command("streams", "--url", url, code=3))

    async def test_sequence_number_or_offset_at_u64_max_is_rejected(self):
        async def boast(peer):
            if "publish" in peer.request.path:
                await peer.send(json.dumps(GREETING | {"publisher": {"last_seq": 2**64 - 1}}))
            else:
                await peer.send(json.dumps(GREETING))
                await peer.send(json.dumps([2**64 - 1, 1, {}]))
            await peer.wait_closed()

        async with server(boast) as at:
            with self.subTest("mark"):
                output = await self.command("publish", f"ws://{at}/r", "--publisher", "p", "--continue", given=b"{}\n", code=3)
                self.assertIn(f"last_seq {2**64 - 1} is out of range", output)
            self.assertIn(f"offset {2**64 - 1} is out of range", await self.command("subscribe", f"ws://{at}/r", "--limit", 1, code=3))
