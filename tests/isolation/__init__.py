"""Isolation between clients: quotas, the memory budget and reserved capacity."""
