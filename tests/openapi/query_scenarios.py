"""Scenarios for the responses of the SQL endpoint."""

import asyncio

from openapi.recording_broker import ONE_ROW, RecordingBroker

QUERY = "POST", "/v1/query"


async def query_errors() -> None:
    limits = {"query.timeout_s": 2, "query.max_concurrent": 1, "query.max_memory_bytes": 1 << 20, "query.max_spill_bytes": 0}
    async with RecordingBroker(**limits) as broker:
        await broker.wants(200, None, "POST", "/v1/streams/t/entries", {"entries": [ONE_ROW] * 1000})
        await broker.wants(200, None, *QUERY, {"sql": "SELECT 1"})
        await broker.wants(400, "invalid_query_request", *QUERY, {})
        await broker.wants(400, "query_invalid", *QUERY, {"sql": "DROP TABLE t"})
        await broker.wants(403, "query_forbidden", *QUERY, {"sql": "SELECT * FROM t"}, user="reader")
        await broker.wants(404, "query_unknown_table", *QUERY, {"sql": "SELECT * FROM absent"})
        await broker.wants(422, "query_too_large", *QUERY, {"sql": "SELECT a.id + b.id AS n FROM t a, t b ORDER BY n"})
        runaway = {"sql": "SELECT count(*) FROM t a, t b, t c, t d WHERE a.id + b.id + c.id + d.id = -1"}
        answers = await asyncio.gather(broker.ask(*QUERY, runaway), broker.ask(*QUERY, runaway))
        assert sorted(answer.code for answer in answers) == ["query_busy", "query_timeout"]
        await broker.stop()
        broker.tool("flush", "t")
        await broker.start()
        [file] = broker.root.glob("t/**/data/*/*.parquet")
        file.write_bytes(bytes(file.stat().st_size))
        await broker.wants(500, "query_read_failed", *QUERY, {"sql": "SELECT sum(id) FROM t"})
