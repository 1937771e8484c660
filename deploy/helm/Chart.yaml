apiVersion: v2
name: streamcast-uring
description: A durable WebSocket fan-out server, as one broker with a persistent volume.
type: application
version: 0.1.0
appVersion: "0.1.0"
