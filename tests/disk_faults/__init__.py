"""Full, unwritable and unmounted disks."""
