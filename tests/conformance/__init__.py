"""Protocol conformance tests, compared against recordings of the Python reference server."""
