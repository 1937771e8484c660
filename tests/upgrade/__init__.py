"""Upgrades in place: connections continue across `execve`, and a failed upgrade changes nothing."""
