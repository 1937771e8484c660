"""The HTTP batch API: every endpoint, random histories, and retries across kills."""
