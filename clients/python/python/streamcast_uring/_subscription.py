"""Iterators over the rows of live streams or of a merged replay."""

import asyncio
import logging
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Generic, Literal, Self, TypedDict, TypeVar, Unpack, cast

from . import _native
from ._drive import Operation, awaitable, blocking, run, run_async, wait
from ._table import Table
from ._values import Filter, Time, as_list, time_text, to_json

Item = TypeVar("Item")

logger = logging.getLogger("streamcast_uring")

MAX_BUSY_S = 0.002
"""The longest time for which an asyncio subscription returns rows without letting other tasks run."""


class Selection(TypedDict, total=False):
    """The rows to receive. Without `offset`, `since`, `last` or `snapshot`, they begin with the next one."""

    offset: int | None
    """The first offset; 0 stands for the earliest."""
    since: Time | None
    last: int | None
    """The number of past rows."""
    snapshot: bool
    """Whether to begin with the latest row of each key."""
    until: Time | None
    where: Filter | None
    columns: Sequence[str] | None


class SubscribeOptions(Selection, total=False):
    cursor: str | None
    """The name under which the broker stores the position. A stored position overrides the start."""
    erasures: bool
    """Whether to receive notices of erasures and amendments."""
    conflate: Sequence[str] | None
    """The columns of a key, of which to receive only the latest row every `every_ms` milliseconds."""
    every_ms: int | None


@dataclass(frozen=True)
class Notice:
    """An event other than a row. It is reported in order with the rows."""

    kind: Literal["subscribed", "replay_end", "changed", "erasure", "interrupted"]
    stream: str | None
    fields: dict[str, Any]


def notice_handler(on_notice: Callable[[Notice], object] | None) -> Callable[[Any, str | None, dict[str, Any]], None]:
    def handle(kind: Any, stream: str | None, fields: dict[str, Any]) -> None:
        if on_notice:
            on_notice(Notice(kind, stream, fields))
        elif kind == "interrupted":
            logger.warning("resuming %s in %.1f s: %s", stream or "the subscriptions", fields["delay"], fields["reason"])

    return handle


def subscribe(events: _native.Events, streams: str | Iterable[str], as_arrow: bool, options: SubscribeOptions) -> _native.Pending:
    if unknown := options.keys() - SubscribeOptions.__annotations__.keys():
        raise TypeError(f"unexpected keyword argument {min(unknown)!r}")
    encoders: dict[str, Callable[[Any], str]] = {
        "offset": str,
        "since": time_text,
        "last": str,
        "until": time_text,
        "where": to_json,
        "columns": _names,
        "conflate": _names,
        "every_ms": str,
    }
    parameters = {name: encode(value) for name, encode in encoders.items() if (value := options.get(name)) is not None}
    if options.get("snapshot"):
        parameters["snapshot"] = "latest"
    if as_arrow:
        parameters["format"] = "arrow"
    names = list(dict.fromkeys(as_list(streams)))
    prefixes = [name[:-1] for name in names if name.endswith("*")]
    # A stream that is selected twice would deliver each row twice.
    names = [name for name in names if not any(name.startswith(prefix) and name != f"{prefix}*" for prefix in prefixes)]
    return events.subscribe(names, parameters, options.get("cursor"), options.get("erasures", False))


def _names(names: str | Sequence[str]) -> str:
    return ",".join(as_list(names))


def as_table(item: tuple[str, _native.Batches]) -> Table:
    return Table(item[1], item[0] or None)


class _Subscription(Generic[Item]):
    def __init__(self, events: _native.Events, as_arrow: bool, auto_commit: bool | None) -> None:
        """`auto_commit` is `None` for a merged replay, which has no named cursor."""
        self._events, self._as_arrow, self._auto_commit = events, as_arrow, auto_commit

    @property
    def cursor(self) -> str | None:
        """The position of a merged replay after the last returned item, which `replay(after=…)` takes."""
        return self._events.cursor

    def unsubscribe(self, stream: str) -> None:
        """Ends the subscription to a stream or pattern."""
        self._events.unsubscribe(stream)

    def _subscribe(self, streams: str | Iterable[str], **options: Unpack[SubscribeOptions]) -> Operation[None]:
        """Adds streams or patterns, with options of their own, to the same connection."""
        yield subscribe(self._events, streams, self._as_arrow, options)

    def _add(self, keys: Mapping[str, Any], *, stream: str | None = None, snapshot: bool = False) -> Operation[dict[str, int | None]]:
        """Adds values to a column's list in the filter, and returns the offset from which that applies in each stream.

        With `snapshot`, the added keys first get their latest rows.
        """
        return (yield from self._change({"add": _lists(keys), "snapshot": snapshot}, stream))

    def _remove(self, keys: Mapping[str, Any], *, stream: str | None = None) -> Operation[dict[str, int | None]]:
        """Removes values from a column's list in the filter, and returns the offset from which that applies in each stream."""
        return (yield from self._change({"remove": _lists(keys)}, stream))

    def _change(self, change: dict[str, Any], stream: str | None) -> Operation[dict[str, int | None]]:
        offsets: dict[str, int | None] = yield self._events.change(to_json(change), stream)
        return offsets

    def _commit(self) -> Operation[None]:
        """Stores the named cursors, with everything returned so far counting as handled."""
        yield self._events.commit(True)

    def _close(self) -> Operation[None]:
        """Stores the named cursors, and closes the connection."""
        return self._end(has_failed=False)

    def _end(self, has_failed: bool) -> Operation[None]:
        auto_commit, self._auto_commit = self._auto_commit, None
        try:
            if auto_commit is not None:
                yield self._events.commit(auto_commit and not has_failed)
        finally:
            self._events.close()


def _lists(keys: Mapping[str, Any]) -> dict[str, list[Any]]:
    return {column: as_list(values) for column, values in keys.items()}


class Subscription(_Subscription[Item]):
    """An iterator over rows or tables. It reconnects and resumes without a gap or a duplicate."""

    subscribe = blocking(_Subscription._subscribe)
    add = blocking(_Subscription._add)
    remove = blocking(_Subscription._remove)
    commit = blocking(_Subscription._commit)
    close = blocking(_Subscription._close)

    def __iter__(self) -> Iterator[Item]:
        return cast(Iterator[Item], map(as_table, self._events) if self._as_arrow else self._events)

    def __next__(self) -> Item:
        return next(iter(self))

    def __enter__(self) -> Self:
        return self

    def __exit__(self, error_type: object, *_: object) -> None:
        run(self._end(has_failed=error_type is not None))


class AsyncSubscription(_Subscription[Item]):
    """The asyncio form of `Subscription`. Cancelling a wait for a row loses nothing."""

    subscribe = awaitable(_Subscription._subscribe)
    add = awaitable(_Subscription._add)
    remove = awaitable(_Subscription._remove)
    commit = awaitable(_Subscription._commit)
    close = awaitable(_Subscription._close)

    _busy_until = 0.0

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Item:
        if time.monotonic() > self._busy_until:
            await asyncio.sleep(0)
            self._busy_until = time.monotonic() + MAX_BUSY_S
        while (item := self._events.take()) is None:
            await wait(self._events.arrival())
            self._busy_until = time.monotonic() + MAX_BUSY_S
        return cast(Item, as_table(item) if self._as_arrow else item)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, error_type: object, *_: object) -> None:
        await run_async(self._end(has_failed=error_type is not None))
