"""Ten minutes of load with flat memory use."""
