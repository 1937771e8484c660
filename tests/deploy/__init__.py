"""The alert rules, dashboard, compose file and Helm chart in deploy/, checked with their own tools."""
