"""Restoring from backups and buckets, and fencing of stale data roots."""
