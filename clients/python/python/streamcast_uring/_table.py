"""Rows in Arrow's columnar format."""

from __future__ import annotations

from typing import TYPE_CHECKING, cast

from ._native import Batches

if TYPE_CHECKING:
    import pandas
    import polars
    import pyarrow


class Table:
    """Rows that any library with the Arrow PyCapsule interface reads without a copy."""

    def __init__(self, batches: Batches, stream: str | None = None) -> None:
        self._batches = batches
        self.stream = stream
        """The stream that the rows come from; `None` for a query or a merged replay."""

    def __len__(self) -> int:
        return len(self._batches)

    def __repr__(self) -> str:
        return f"<Table of {len(self)} rows: {', '.join(self.column_names)}>"

    def __arrow_c_stream__(self, requested_schema: object = None) -> object:
        return self._batches.export()

    @property
    def column_names(self) -> list[str]:
        return self._batches.column_names

    def to_polars(self) -> polars.DataFrame:
        import polars

        return polars.DataFrame(self)

    def to_arrow(self) -> pyarrow.Table:
        import pyarrow

        return pyarrow.table(self)

    def to_pandas(self) -> pandas.DataFrame:
        """Converts the rows. An integer column with nulls holds Python integers, because floats would round them."""
        return cast("pandas.DataFrame", self.to_arrow().to_pandas(integer_object_nulls=True))
