"""`ingest` and schema inference with files as vendors, pandas and Polars write them."""
