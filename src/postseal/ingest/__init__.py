"""Accepting envelopes (protocol sections 4 to 6).

An envelope goes from `http/ingest.py` through `receive.py` (checks), `commit.py` (queue and decision) and `store.py`
(SQL). Consumers read it through the package `feed`.
"""
