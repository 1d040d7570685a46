"""Access to PostgreSQL: connections, pools, transactions, migrations and the embedded server."""
