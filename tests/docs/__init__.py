"""Runs the commands of the README, tutorial and guides, and checks links."""
