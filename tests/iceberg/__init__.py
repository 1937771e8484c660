"""Iceberg tables on disk and in S3, read by DuckDB and PyIceberg."""
