"""Subscription parameters on WebSocket, HTTP and the command line: filters, projections, start positions and formats."""
