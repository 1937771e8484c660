"""Streams declared through the control API, and their state transitions."""
