"""Streams and rows that the tests share."""

import contextlib
import itertools
from datetime import UTC, datetime, timedelta
from decimal import Decimal

import pytest
from streamcast_uring import Client, ConflictError, UnavailableError

from sql.sql_broker import SqlBroker
from views.view_api import poll

START = datetime(2025, 3, 4, 9, 30, tzinfo=UTC)
COLUMNS = {
    "time": {"type": "string", "format": "date-time"},
    "symbol": {"type": "string"},
    "price": {"type": "string", "format": "decimal(18,2)"},
    "size": {"type": "integer"},
}
SCHEMA = {"type": "object", "properties": COLUMNS, "required": list(COLUMNS)}


def tick(number, symbol="A", second=None):
    time = START + timedelta(seconds=number if second is None else second)
    return {"time": time, "symbol": symbol, "price": Decimal(number) / 100, "size": number}


def create(client, *names):
    for name in names:
        client.create_stream(name, SCHEMA, key="symbol", time="time")


def recreate(client, name):
    def is_created():
        with contextlib.suppress(ConflictError, UnavailableError):
            create(client, name)
            return True

    client.delete_stream(name)
    poll(is_created, bool)


def take(rows, count):
    return list(itertools.islice(rows, count))


def sizes(rows, count):
    return [row["size"] for row in take(rows, count)]


@pytest.fixture
def broker():
    with SqlBroker() as broker:
        yield broker


@pytest.fixture
def client(broker):
    client = Client(f"ws://127.0.0.1:{broker.port}", retry_timeout=60)
    create(client, "trades", "quotes")
    return client
