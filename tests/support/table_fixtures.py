"""Settings and helpers for tests that publish to Iceberg tables and edit a stream's metadata."""

import fnmatch
import json
import os
from contextlib import contextmanager
from pathlib import Path

from support.broker import A, Broker, stream

WIDER = {**A, "properties": A["properties"] | {"venue": {"type": ["string", "null"]}}}
FAST_MAINTENANCE = dict.fromkeys(("seal_every", "publish_every", "flush_every", "compact_every", "clean_every"), 0.1)


def publishing() -> Broker:
    """Returns a broker whose stream `r` publishes its tables to `<home>/tables`."""
    broker = Broker(stream("r", A))
    broker.config["streams"][0]["published"] = f"file://{broker.home}/tables"
    return broker


def schema_file(broker: Broker, schema: dict) -> str:
    (broker.home / "schema.json").write_text(json.dumps(schema))
    return str(broker.home / "schema.json")


@contextmanager
def edit_stream_metadata(root: Path):
    """Yields the current stream metadata of `r` and writes any changes back."""
    versions = root / "r/r.metadata"
    current = versions / (versions / "version-hint.text").read_text()
    metadata = json.loads(current.read_text())
    yield metadata
    current.write_text(json.dumps(metadata))


def expire_retention_grace(root: Path) -> None:
    with edit_stream_metadata(root) as metadata:
        metadata["pending"]["at"] -= 3_700_000_000


def has_any(broker: Broker, pattern: str) -> bool:
    """Returns whether a name under the data root matches. Also true if a directory vanishes mid-walk, since it may have moved."""
    gone: list[OSError] = []
    found = any(fnmatch.filter(directories + names, pattern) for _, directories, names in os.walk(broker.root, onerror=gone.append))
    return found or bool(gone)


async def ids(broker: Broker) -> list[int]:
    return [found["id"] for _, _, found in await broker.log_of("r")]
