"""Helper that runs the official client's outbox against a broker that temporarily rejects it."""

import asyncio
import contextlib
import json

import streamcast

from support.broker import TIMEOUT_S, Broker, row


@contextlib.asynccontextmanager
async def retrying_outbox(broker: Broker, headers: dict):
    """Yields an outbox with one pending row for `r`, and the first notice that it reported."""
    store, reports = await streamcast.SqliteStore.open(str(broker.home / "outbox.db")), []
    try:
        async with streamcast.outbox(broker.uri("r"), publisher="p", store=store, notice=reports.append, additional_headers=headers) as out:
            async with store.transaction() as tx:
                await out.send(json.loads(row(1)), tx=tx)
            async with asyncio.timeout(TIMEOUT_S):
                while not reports:
                    # `flush` raises the outbox's fatal error, if there is one.
                    with contextlib.suppress(TimeoutError):
                        await out.flush(0.1)
            yield out, reports[0]
    finally:
        await store.close()
