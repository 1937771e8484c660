"""cargo-deny: licences, sources, duplicates and advisories."""
