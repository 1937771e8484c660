"""CLI commands under failures and signals, and the demo."""
