"""The client of streamcast-uring: subscribe, publish, query and replay, with blocking calls or asyncio."""

from ._client import AsyncClient, Client
from ._native import Row
from ._publisher import AsyncPublisher, Publisher
from ._subscription import AsyncSubscription, Notice, Subscription
from ._table import Table
from .errors import (
    AccessDeniedError,
    ConflictError,
    InvalidRequestError,
    NotFoundError,
    NotReplayableError,
    RejectedError,
    StreamcastError,
    UnavailableError,
)

__all__ = [
    "AccessDeniedError",
    "AsyncClient",
    "AsyncPublisher",
    "AsyncSubscription",
    "Client",
    "ConflictError",
    "InvalidRequestError",
    "NotFoundError",
    "NotReplayableError",
    "Notice",
    "Publisher",
    "RejectedError",
    "Row",
    "StreamcastError",
    "Subscription",
    "Table",
    "UnavailableError",
]
