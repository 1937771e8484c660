"""Views: results compared with DuckDB through kills and failovers, their lifecycle, and access to them."""
