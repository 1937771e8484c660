"""The broker behind nginx and HAProxy, with raw clients, the CLI and Chromium."""
