"""The shared-memory transport: delivery through faults, access to the rings, and their limits."""
