"""24 hours of market data in six minutes: files, metadata, journal and memory stay bounded."""
