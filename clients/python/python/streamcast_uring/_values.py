"""Converts the Python values in filters, time bounds and query parameters to JSON."""

import json
from collections.abc import Iterable, Mapping
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from typing import Any, TypeAlias

from .errors import InvalidRequestError

Time: TypeAlias = str | datetime | date | timedelta
"""A point in time, or an age such as `"5m"`. A time without a zone is UTC."""

Filter: TypeAlias = Mapping[str, Any]
"""A column's value, its list of values, or operators such as `{"gte": 100}`, by column."""


def to_json(value: object) -> str:
    try:
        return json.dumps(value, default=_plain, allow_nan=False, separators=(",", ":"))
    except (TypeError, ValueError) as error:
        raise InvalidRequestError(str(error), "invalid_request") from None


def _plain(value: Any) -> object:
    if isinstance(value, Decimal):
        return format(value, "f")
    if isinstance(value, datetime):
        return time_text(value)
    if isinstance(value, date):
        return value.isoformat()
    if isinstance(value, Mapping):
        return dict(value)
    if type(value).__name__ == "datetime64":
        return f"{value.astype('datetime64[ns]')}Z"
    if isinstance(value, Iterable) and not isinstance(value, bytes | bytearray):
        return list(value)
    if hasattr(value, "item"):
        return value.item()
    raise TypeError(f"a value of type {type(value).__name__} cannot be sent to the broker")


def time_text(time: Time) -> str:
    if isinstance(time, timedelta):
        time = datetime.now(UTC) - time
    if isinstance(time, datetime):
        return time.isoformat() + ("Z" if time.utcoffset() is None else "")
    return f"{time.isoformat()}T00:00:00Z" if isinstance(time, date) else str(time)


def as_list(values: Any) -> list[Any]:
    """Returns the values of a collection, or a single value, as a list."""
    return list(values) if isinstance(values, Iterable) and not isinstance(values, str | bytes) else [values]


def parameter(value: object) -> object:
    """Names the SQL type of a query parameter that JSON would make text."""
    for python_type, name in ((Decimal, "numeric"), (datetime, "timestamptz"), (date, "date")):
        if isinstance(value, python_type):
            return {"type": name, "value": value}
    return value
