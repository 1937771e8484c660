"""Limits on allocations, threads, cores and caches."""
