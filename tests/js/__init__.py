"""The JavaScript client in clients/js: its committed build, and its tests against the broker."""
