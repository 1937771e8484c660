"""Subscribers behind a link with a 200 ms round trip (needs root)."""
