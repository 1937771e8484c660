"""Runs each fuzz target briefly (needs nightly)."""
