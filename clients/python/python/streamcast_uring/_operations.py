"""The logic of the calls that `Client` and `AsyncClient` share."""

import contextlib
import itertools
import json
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Generic, Protocol, TypeAlias, TypedDict, TypeVar, Unpack, cast
from urllib.parse import quote

from . import _native
from ._drive import Operation
from ._subscription import Notice, Selection, SubscribeOptions, notice_handler, subscribe
from ._table import Table
from ._values import Filter, Time, as_list, parameter, time_text, to_json
from .errors import InvalidRequestError, StreamcastError

Rows = TypeVar("Rows")
Tables = TypeVar("Tables")
Sender = TypeVar("Sender")

Progress: TypeAlias = Callable[[int], object]
"""Takes the number of rows transferred so far."""

LIVE_ONLY_BATCH_ROWS = 500


class ArrowStream(Protocol):
    """A DataFrame of pandas or Polars, a table of pyarrow, or the like."""

    def __arrow_c_stream__(self, requested_schema: Any = None) -> object: ...


class ReplayOptions(TypedDict, total=False):
    since: Time | None
    until: Time | None
    after: str | None
    """The `cursor` of an earlier replay."""
    where: Filter | None
    columns: Sequence[str] | None
    speed: float | None
    """The multiple of the recorded pace; by default, as fast as possible."""


class _ReplayEnded(Exception):
    """Ends a `read` from its notice handler."""


class Operations(Generic[Rows, Tables, Sender]):
    _rows_type: Callable[[_native.Events, bool, bool | None], Rows]
    _tables_type: Callable[[_native.Events, bool, bool | None], Tables]
    _publisher_type: Callable[[_native.Publisher], Sender]

    def __init__(
        self,
        url: str | None = None,
        *,
        token: str | None = None,
        ca_file: str | os.PathLike[str] | None = None,
        connect_timeout: float = 5,
        retry_timeout: float | None = None,
    ) -> None:
        """Describes a broker; each call connects as needed.

        `url` and `token` default to `$STREAMCAST_URL` and `$STREAMCAST_TOKEN`. A subscription or publisher waits `connect_timeout`
        seconds for its first connection, and later reconnects for `retry_timeout` seconds, by default without limit.
        """
        url = url or os.environ.get("STREAMCAST_URL") or "ws://127.0.0.1:8765"
        self._connection = _native.Connection(url, token or os.environ.get("STREAMCAST_TOKEN") or None, ca_file, connect_timeout)
        self._retry_timeout = retry_timeout

    def _subscribe(
        self,
        streams: str | Iterable[str],
        *,
        on_notice: Callable[[Notice], object] | None = None,
        auto_commit: bool = True,
        **options: Unpack[SubscribeOptions],
    ) -> Operation[Rows]:
        """Follows streams or patterns such as `"trades.*"` row by row, on one connection.

        With `auto_commit`, a row counts as handled for the named cursor once the next one is requested.
        """
        events = self._connection.feed(self._retry_timeout, auto_commit, notice_handler(on_notice))
        yield subscribe(events, streams, False, options)
        return self._rows_type(events, False, auto_commit)

    def _subscribe_tables(
        self,
        streams: str | Iterable[str],
        *,
        on_notice: Callable[[Notice], object] | None = None,
        auto_commit: bool = True,
        **options: Unpack[SubscribeOptions],
    ) -> Operation[Tables]:
        """Like `subscribe`, but returns the rows in tables, as they arrive."""
        events = self._connection.feed(self._retry_timeout, auto_commit, notice_handler(on_notice))
        yield subscribe(events, streams, True, options)
        return self._tables_type(events, True, auto_commit)

    def _read(self, stream: str, *, progress: Progress | None = None, **selection: Unpack[Selection]) -> Operation[Table]:
        """Returns the stored rows of a stream, by default all of them."""
        if stream.endswith("*"):
            raise InvalidRequestError("read takes one stream, not a pattern", "invalid_request")
        parts: list[_native.Batches] = []
        log = notice_handler(None)

        def on_notice(kind: str, name: str | None, fields: dict[str, Any]) -> None:
            log(kind, name, fields)
            if kind == "subscribed" and not parts:
                parts.append(_native.Events.no_rows(fields["schema"]))
            if kind == "replay_end":
                raise _ReplayEnded

        options = cast(SubscribeOptions, selection)
        if not options.get("snapshot") and all(options.get(start) is None for start in ("offset", "since", "last")):
            options["offset"] = 0
        events, rows = self._connection.feed(self._retry_timeout, False, on_notice), 0
        with contextlib.closing(events), contextlib.suppress(_ReplayEnded, StopAsyncIteration):
            yield subscribe(events, stream, True, options)
            while True:
                yield events.arrival()
                if item := events.take():
                    parts.append(item[1])
                    rows += len(item[1])
                    if progress:
                        progress(rows)
        return Table(_native.Batches.concat(parts), stream)

    def _replay(self, streams: str | Iterable[str], **options: Unpack[ReplayOptions]) -> Operation[Rows]:
        """Returns the stored rows of streams or patterns as one sequence, in the order of event time."""
        return self._rows_type((yield from self._open_replay(streams, False, options)), False, None)

    def _replay_tables(self, streams: str | Iterable[str], **options: Unpack[ReplayOptions]) -> Operation[Tables]:
        """Like `replay`, but in tables, which have a struct column for each stream."""
        return self._tables_type((yield from self._open_replay(streams, True, options)), True, None)

    def _open_replay(self, streams: str | Iterable[str], as_arrow: bool, options: ReplayOptions) -> Operation[_native.Events]:
        if unknown := options.keys() - ReplayOptions.__annotations__.keys():
            raise TypeError(f"unexpected keyword argument {min(unknown)!r}")
        where, columns = options.get("where"), options.get("columns")
        selection = (None if where is None else to_json(where), None if columns is None else as_list(columns))
        since, until = (None if time is None else time_text(time) for time in (options.get("since"), options.get("until")))
        sources = [(stream, *selection) for stream in as_list(streams)]
        events = self._connection.replay(sources, (since, until, options.get("after")), options.get("speed"), as_arrow, self._retry_timeout)
        yield events.settle()
        return events

    def _query(self, sql: str, *parameters: object, progress: Progress | None = None) -> Operation[Table]:
        """Runs a query, in which `$1`, `$2` and so on stand for `parameters`."""
        request = {"sql": sql, "parameters": [parameter(value) for value in parameters], "format": "arrow"}
        result = yield self._connection.query(to_json(request))
        parts, rows, is_complete = [], 0, False
        while not is_complete:
            part, is_complete = yield result.next()
            parts.append(part)
            rows += len(part)
            if progress:
                progress(rows)
        return Table(_native.Batches.concat(parts))

    def _publish(
        self,
        stream: str,
        data: ArrowStream | dict[str, Any] | Iterable[dict[str, Any]],
        *,
        key: str | None = None,
        progress: Progress | None = None,
    ) -> Operation[int]:
        """Publishes a DataFrame, a dict or any number of dicts exactly once, and returns the number of rows.

        Large inputs are stored in several batches. A repeated call with the same `key` and data adds only those that are missing.
        """
        publisher: _native.Publisher = yield self._connection.publisher(stream, None, self._retry_timeout)
        data, rows = [data] if isinstance(data, dict) else data, 0
        try:
            if publisher.durable:
                upload = self._connection.upload(publisher, data, key)
                try:
                    while step := upload.step():
                        yield step
                        if progress:
                            progress(upload.rows or 0)
                finally:
                    rows = upload.rows or 0
            elif hasattr(data, "__arrow_c_stream__"):
                raise InvalidRequestError(f"{stream} is live-only, and takes dicts but no DataFrame", "invalid_request")
            else:
                dicts = iter(data)
                while batch := list(itertools.islice(dicts, LIVE_ONLY_BATCH_ROWS)):
                    rows += len((yield publisher.send(batch, True)))
                    if progress:
                        progress(rows)
        except StreamcastError as error:
            error.rows_stored = rows
            if rows:
                error.add_note(f"The first {rows} rows were published. A row's index counts from there.")
            raise
        yield publisher.close()
        return rows

    def _publisher(self, stream: str, *, id: str | None = None) -> Operation[Sender]:
        """Connects a publisher. One with an `id` continues where the last process with that id stopped."""
        return self._publisher_type((yield self._connection.publisher(stream, id, self._retry_timeout)))

    def _admin(self, operation: str, **body: object) -> Operation[Any]:
        """Runs any operation of the admin API, such as `alter`, `retain`, `pause` or `rebuild`, and returns its result."""
        return json.loads((yield self._connection.admin(operation, to_json(body))))

    def _call(self, method: str, path: str, body: object = None) -> Operation[Any]:
        return json.loads((yield self._connection.call(method, f"/v1/streams{path}", None if body is None else to_json(body))))

    def _create_stream(
        self,
        name: str,
        schema: Mapping[str, Any] | None = None,
        *,
        key: str | Sequence[str] | None = None,
        time: str | None = None,
        unique: str | Sequence[str] | None = None,
        validator: str | None = None,
    ) -> Operation[Any]:
        """Creates a durable stream, and returns its description. `schema` is a JSON Schema."""
        roles = {"key": key and as_list(key), "time": time, "unique": unique and as_list(unique)}
        return self._call("POST", "", _given({"name": name, "schema": schema, "validator": validator, **roles}))

    def _create_view(self, name: str, sql: str, *, lateness: float | None = None, since: Time | None = None) -> Operation[Any]:
        """Creates a view, whose windows wait `lateness` seconds for rows, and returns its description."""
        view = {"sql": sql, "latenessS": lateness, "since": since and time_text(since)}
        return self._call("POST", "", {"name": name, "view": _given(view)})

    def _describe(self, stream: str) -> Operation[Any]:
        """Returns the description of a stream or view."""
        return self._call("GET", _segment(stream))

    def _streams(self) -> Operation[list[Any]]:
        """Returns the descriptions of the readable streams and views."""
        streams: list[Any] = []
        query = ""
        while True:
            page = yield from self._call("GET", query)
            streams += page["streams"]
            if not page.get("next"):
                return streams
            query = f"?after={quote(page['next'], safe='')}"

    def _delete_stream(self, stream: str) -> Operation[None]:
        """Deletes a stream or view with all its rows."""
        yield from self._call("DELETE", _segment(stream))

    def _cursors(self, stream: str) -> Operation[list[Any]]:
        """Returns the caller's named cursors on a stream, each with its `name`, `offset` and `lag`."""
        return list((yield from self._call("GET", f"{_segment(stream)}/cursors"))["cursors"])

    def _set_cursor(self, stream: str, name: str, offset: int) -> Operation[None]:
        """Sets the offset at which a named cursor resumes."""
        yield from self._call("PUT", f"{_segment(stream)}/cursors{_segment(name)}", {"offset": offset})

    def _delete_cursor(self, stream: str, name: str) -> Operation[None]:
        """Deletes a named cursor."""
        yield from self._call("DELETE", f"{_segment(stream)}/cursors{_segment(name)}")


def _segment(name: str) -> str:
    # A URL's path would lose these segments, and the request would apply to its parent.
    if name in ("", ".", ".."):
        raise InvalidRequestError(f"{name!r} is not a valid name", "invalid_request")
    return f"/{quote(name, safe='')}"


def _given(members: Mapping[str, object]) -> dict[str, object]:
    return {name: value for name, value in members.items() if value is not None}
