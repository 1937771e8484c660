"""Timestamp, decimal and epoch time columns, generated schemas and constraints, from publisher to table reader."""
