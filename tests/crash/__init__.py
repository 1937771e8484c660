"""Kills under load: no acknowledged or delivered row is lost, duplicated or reordered."""
