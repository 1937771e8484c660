"""The official Python client and wscat against the broker, including across kills."""
