"""The wire contract, compared with recordings of the Python reference server."""
