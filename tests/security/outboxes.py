"""The outbox of the official client at a broker that cannot let it in."""

import asyncio
import contextlib
import json

import streamcast

from broker import PATIENCE_S, Broker, row


@contextlib.asynccontextmanager
async def put_off(broker: Broker, headers: dict):
    """An outbox that has a row for `r`, and the first notice that it has given."""
    store, said = await streamcast.SqliteStore.open(str(broker.home / "outbox.db")), []
    try:
        async with streamcast.outbox(broker.uri("r"), publisher="p", store=store, notice=said.append, additional_headers=headers) as out:
            async with store.transaction() as tx:
                await out.send(json.loads(row(1)), tx=tx)
            async with asyncio.timeout(PATIENCE_S):
                while not said:
                    # It raises what has ended the outbox, if something has.
                    with contextlib.suppress(TimeoutError):
                        await out.flush(0.1)
            yield out, said[0]
    finally:
        await store.close()
