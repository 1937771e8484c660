"""Shortened runs of the load generator."""
