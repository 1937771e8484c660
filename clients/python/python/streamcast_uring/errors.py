"""The exceptions of the client."""

from typing import Any


class StreamcastError(Exception):
    """The base class. `code` is one of the broker's error codes, and `details` is the JSON that came with it."""

    def __init__(self, message: str, code: str = "", details: Any = None) -> None:
        super().__init__(message)
        self.code = code
        self.details = details
        self.rows_stored = 0
        """For an error of `publish`, the number of leading rows that the broker has acknowledged."""


class AccessDeniedError(StreamcastError):
    """The credentials are missing or wrong, or lack a grant."""


class ConflictError(StreamcastError):
    """The request contradicts the broker's state, as when a stream already exists or has been retired."""


class InvalidRequestError(StreamcastError, ValueError):
    """An argument, a filter or a query is invalid."""


class NotFoundError(StreamcastError, LookupError):
    """The stream does not exist."""


class NotReplayableError(StreamcastError):
    """The broker does not have the requested rows, so continuing would leave a gap."""


class RejectedError(StreamcastError, ValueError):
    """A row does not match the stream's schema or validator, or is too large."""


class UnavailableError(StreamcastError, ConnectionError):
    """The broker could not be reached or was overloaded, and the retries have run out."""
