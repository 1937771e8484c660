"""Erased rows and deleted streams are removed from every file and from the bucket."""
