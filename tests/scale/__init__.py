"""5,000 idle and 1,000 active connections."""
