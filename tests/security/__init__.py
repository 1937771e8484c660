"""Authentication, authorization, unauthenticated floods and TLS."""
