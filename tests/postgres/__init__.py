"""The PostgreSQL protocol: real clients, the values that PostgreSQL itself sends, access and limits."""
