"""SQL queries: results compared with DuckDB, snapshots, grants, limits, sources and formats."""
