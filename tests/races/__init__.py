"""Races between shards, readers and the writer, forced by pausing threads."""
