"""S3 faults, credentials and TLS."""
