"""The control API: kills during operations, random requests and schemathesis."""
