"""The device's home directory and its SQLite database, on a disk that may be full, damaged or shared by processes.

`home` names the files, and `store` runs the transactions. `database` has the schema, and `repair` rebuilds a damaged
file.
"""
