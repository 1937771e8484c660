"""Migrate, retire, retain, restore and ingest, killed at every failpoint."""
