"""A broker with seven shards on simulated cores."""
