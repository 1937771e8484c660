"""The rows that `perf/interfaces` sends, and their encodings."""

import io
from collections.abc import Callable
from functools import cached_property

import numpy
import polars
import pyarrow

SYMBOLS = 500
#: The size of a large batch. It leaves some room below the limit of a WebSocket message, which is 1 MiB.
LARGE_BATCH_BYTES = 1_000_000
SAMPLE_ROWS = 500
#: Occurs once in the JSON text of each row.
ROW_MARKER = b'"trade_id":'
START_US = 1_741_000_000_000_000
TYPES = {"timestamp[us, tz=UTC]": {"type": "string", "format": "date-time"}, "string": {"type": "string"},
         "double": {"type": "number"}, "int64": {"type": "integer"}}


class Trades:
    """Trades with ids from 0. They have seven columns, and then numbers and short strings up to `columns`."""

    def __init__(self, count: int, columns: int = 0):
        random, ids = numpy.random.default_rng(1), numpy.arange(count)

        def words(*choices: str) -> pyarrow.Array:
            return pyarrow.array(choices).take(random.integers(len(choices), size=count))

        kinds: list[Callable[[], object]] = [
            lambda: random.integers(10_000, 50_000, count) / 100,
            lambda: random.integers(1, 1000, count),
            lambda: words("XNAS", "XNYS", "ARCX", "BATS"),
        ]
        values = {
            "time": pyarrow.array(START_US + 37 * ids, pyarrow.timestamp("us", "UTC")),
            "symbol": words(*(f"S{number:03}" for number in range(SYMBOLS))),
            **{name: kind() for name, kind in zip(("price", "size", "venue"), kinds, strict=True)},
            "side": words("buy", "sell"),
            "trade_id": ids,
        }
        values |= {f"c{number:03}": kinds[number % len(kinds)]() for number in range(len(values), columns)}
        self.table, self.count = pyarrow.record_batch(values), count
        self.schema = {"properties": {field.name: TYPES[str(field.type)] for field in self.table.schema}, "required": list(values)}
        self.last_symbol: str = self.table["symbol"][-1].as_py()
        self.last_symbol_rows: int = self.table["symbol"].to_pylist().count(self.last_symbol)

    @cached_property
    def lines(self) -> list[bytes]:
        text = io.BytesIO()
        polars.DataFrame(self.table).with_columns(polars.col("time").dt.to_string("%Y-%m-%dT%H:%M:%S%.6fZ")).write_ndjson(text)
        return text.getvalue().splitlines()

    def json(self, first: int, count: int) -> bytes:
        return b"[%b]" % b",".join(self.lines[first : first + count])

    def arrow(self, first: int, count: int) -> bytes:
        sink = io.BytesIO()
        with pyarrow.ipc.new_stream(sink, self.table.schema) as writer:
            writer.write(self.table.slice(first, count))
        return sink.getvalue()

    def batches(self, is_arrow: bool, count: int, batch_rows: int | None) -> list[bytes]:
        """Encodes the first `count` rows. Without `batch_rows`, the batches are large."""
        encode, sample = self.arrow if is_arrow else self.json, min(SAMPLE_ROWS, self.count)
        # The last rows have the longest ids.
        step = batch_rows or LARGE_BATCH_BYTES * sample // len(encode(self.count - sample, sample))
        return [encode(first, min(step, count - first)) for first in range(0, count, step)]
