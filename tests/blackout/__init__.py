"""The long power loss tests, on ext4 and XFS (needs root)."""
