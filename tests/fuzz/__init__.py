"""Runs each fuzz target briefly under AddressSanitizer."""
