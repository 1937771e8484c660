"""Background sealing, compaction and publishing under kills, outages and load."""
