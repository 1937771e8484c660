"""Scenarios for the responses of the SQL endpoint."""

import asyncio
from urllib.parse import urlencode

from openapi.recording_broker import ONE_ROW, RecordingBroker


def query_requests(**members: str) -> list[tuple]:
    """The same query in a body and in a URL."""
    return [("POST", "/v1/query", members), ("GET", f"/v1/query?{urlencode(members | {'format': 'json'})}")]


async def query_errors() -> None:
    limits = {"query.timeout_s": 2, "query.max_concurrent": 1, "query.max_memory_bytes": 1 << 20, "query.max_spill_bytes": 0}
    async with RecordingBroker(**limits) as broker:
        await broker.wants(200, None, "POST", "/v1/streams/t/entries", {"entries": [ONE_ROW] * 1000})

        async def wants(status: int, code: str | None, user: str = "admin", **members: str) -> None:
            for request in query_requests(**members):
                await broker.wants(status, code, *request, user=user)

        await wants(200, None, sql="SELECT 1")
        await wants(400, "invalid_query_request")
        await wants(400, "query_invalid", sql="DROP TABLE t")
        await wants(403, "query_forbidden", "reader", sql="SELECT * FROM t")
        await wants(404, "query_unknown_table", sql="SELECT * FROM absent")
        await wants(422, "query_too_large", sql="SELECT a.id + b.id AS n FROM t a, t b ORDER BY n")
        for runaway in query_requests(sql="SELECT count(*) FROM t a, t b, t c, t d WHERE a.id + b.id + c.id + d.id = -1"):
            answers = await asyncio.gather(broker.ask(*runaway), broker.ask(*runaway))
            assert sorted(answer.code for answer in answers) == ["query_busy", "query_timeout"]
        await broker.stop()
        broker.tool("flush", "t")
        await broker.start()
        [file] = broker.root.glob("t/**/data/*/*.parquet")
        file.write_bytes(bytes(file.stat().st_size))
        await wants(500, "query_read_failed", sql="SELECT sum(id) FROM t")
