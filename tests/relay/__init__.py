"""Relays: chains, failover, replays, ranges, erasures, access, and a tree under kills and partitions."""
