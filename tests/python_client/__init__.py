"""The Python client, and through it multiplexed subscriptions, changes of keys, named cursors and merged replays."""
