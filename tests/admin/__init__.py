"""Stream commands with and without a running broker, the admin API and configuration reload."""
