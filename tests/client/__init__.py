"""The official Python client, the Rust client and wscat against the broker, including across kills."""
