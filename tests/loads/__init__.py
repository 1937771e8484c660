"""Atomic loads, backfills, unique keys and amendments."""
