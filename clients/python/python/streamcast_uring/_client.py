"""The blocking and asyncio clients."""

from ._drive import awaitable, blocking
from ._native import Row
from ._operations import Operations
from ._publisher import AsyncPublisher, Publisher
from ._subscription import AsyncSubscription, Subscription
from ._table import Table

_BlockingOperations = Operations[Subscription[Row], Subscription[Table], Publisher]


class Client(_BlockingOperations):
    """A client whose calls block. They release the GIL, and Ctrl-C interrupts them. Threads can share it."""

    _rows_type = Subscription[Row]
    _tables_type = Subscription[Table]
    _publisher_type = Publisher

    subscribe = blocking(_BlockingOperations._subscribe)
    subscribe_tables = blocking(_BlockingOperations._subscribe_tables)
    read = blocking(_BlockingOperations._read)
    replay = blocking(_BlockingOperations._replay)
    replay_tables = blocking(_BlockingOperations._replay_tables)
    query = blocking(_BlockingOperations._query)
    publish = blocking(_BlockingOperations._publish)
    publisher = blocking(_BlockingOperations._publisher)
    admin = blocking(_BlockingOperations._admin)
    create_stream = blocking(_BlockingOperations._create_stream)
    create_view = blocking(_BlockingOperations._create_view)
    describe = blocking(_BlockingOperations._describe)
    streams = blocking(_BlockingOperations._streams)
    delete_stream = blocking(_BlockingOperations._delete_stream)
    cursors = blocking(_BlockingOperations._cursors)
    set_cursor = blocking(_BlockingOperations._set_cursor)
    delete_cursor = blocking(_BlockingOperations._delete_cursor)


_AsyncOperations = Operations[AsyncSubscription[Row], AsyncSubscription[Table], AsyncPublisher]


class AsyncClient(_AsyncOperations):
    """A client for asyncio, with the same calls as `Client`."""

    _rows_type = AsyncSubscription[Row]
    _tables_type = AsyncSubscription[Table]
    _publisher_type = AsyncPublisher

    subscribe = awaitable(_AsyncOperations._subscribe)
    subscribe_tables = awaitable(_AsyncOperations._subscribe_tables)
    read = awaitable(_AsyncOperations._read)
    replay = awaitable(_AsyncOperations._replay)
    replay_tables = awaitable(_AsyncOperations._replay_tables)
    query = awaitable(_AsyncOperations._query)
    publish = awaitable(_AsyncOperations._publish)
    publisher = awaitable(_AsyncOperations._publisher)
    admin = awaitable(_AsyncOperations._admin)
    create_stream = awaitable(_AsyncOperations._create_stream)
    create_view = awaitable(_AsyncOperations._create_view)
    describe = awaitable(_AsyncOperations._describe)
    streams = awaitable(_AsyncOperations._streams)
    delete_stream = awaitable(_AsyncOperations._delete_stream)
    cursors = awaitable(_AsyncOperations._cursors)
    set_cursor = awaitable(_AsyncOperations._set_cursor)
    delete_cursor = awaitable(_AsyncOperations._delete_cursor)
