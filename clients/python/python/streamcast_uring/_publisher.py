"""Publishes rows as they occur, over one connection."""

from collections.abc import Iterable
from typing import Any, Self

from . import _native
from ._drive import Operation, awaitable, blocking, run, run_async


class _Publisher:
    def __init__(self, publisher: _native.Publisher) -> None:
        self._publisher = publisher

    @property
    def initial_sequence(self) -> int | None:
        """The number of rows that the broker had from this publisher's id when it connected."""
        return self._publisher.initial_sequence

    def _send(self, row: dict[str, Any]) -> Operation[int | None]:
        """Publishes a row, and returns its offset once it is durable. A live-only stream has no offsets."""
        offsets = yield from self._send_many([row])
        return offsets[0]

    def _send_many(self, rows: Iterable[dict[str, Any]]) -> Operation[list[int | None]]:
        """Publishes rows atomically, and returns their offsets once they are durable."""
        offsets: list[int | None] = yield self._publisher.send(list(rows), True)
        return offsets

    def _submit(self, row: dict[str, Any]) -> Operation[None]:
        """Publishes a row without waiting for its acknowledgement. A later call raises the error if it is rejected."""
        yield self._publisher.send([row], False)

    def _flush(self) -> Operation[None]:
        """Waits until all submitted rows are acknowledged."""
        yield self._publisher.flush()

    def _close(self) -> Operation[None]:
        """Flushes, and closes the connection."""
        yield self._publisher.close()

    def _exit(self, error: BaseException | None) -> Operation[None]:
        """Closes the publisher. After Ctrl-C or a cancellation it does not wait, because the broker may be down."""
        if error is None or isinstance(error, Exception):
            yield from self._close()


class Publisher(_Publisher):
    """Publishes to one stream. It reconnects, and stores each row exactly once."""

    send = blocking(_Publisher._send)
    send_many = blocking(_Publisher._send_many)
    submit = blocking(_Publisher._submit)
    flush = blocking(_Publisher._flush)
    close = blocking(_Publisher._close)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        run(self._exit(error))


class AsyncPublisher(_Publisher):
    """The asyncio form of `Publisher`."""

    send = awaitable(_Publisher._send)
    send_many = awaitable(_Publisher._send_many)
    submit = awaitable(_Publisher._submit)
    flush = awaitable(_Publisher._flush)
    close = awaitable(_Publisher._close)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, _type: object, error: BaseException | None, _traceback: object) -> None:
        await run_async(self._exit(error))
