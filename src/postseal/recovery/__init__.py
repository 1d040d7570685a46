"""Backup, restore, verification of the database, and the report after a crash."""
