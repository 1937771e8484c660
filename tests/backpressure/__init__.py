"""Subscriber backlogs, shard buffers and publisher floods reach their limits."""
