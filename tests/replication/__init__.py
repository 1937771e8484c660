"""Replication: a node survives the loss of its machine."""
