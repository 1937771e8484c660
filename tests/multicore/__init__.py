"""A broker with six shards on simulated cores."""
