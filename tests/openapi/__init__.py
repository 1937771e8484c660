"""Provokes every status and error code in the OpenAPI description."""
