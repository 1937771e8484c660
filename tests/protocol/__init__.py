"""The Autobahn WebSocket test suite."""
