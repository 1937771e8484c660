"""Power loss on ext4 (needs root), and the order of syncs."""
