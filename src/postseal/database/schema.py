"""The text of the schema's migrations."""

import re
from functools import cache
from pathlib import Path

# Read at import: later, the process may have no free descriptor, or an upgrade may have replaced the files.
MIGRATION_FILES = {
    file.name: file.read_text("utf-8")
    for file in sorted(Path(__file__).with_name("migrations").iterdir())
    if file.match("[0-9]*.sql")
}


@cache
def read_schema_words() -> frozenset[str]:
    """Return every word of the migrations' statements, which includes the name of each column."""
    return frozenset(re.findall(r"\w+", re.sub(r"--.*", "", "".join(MIGRATION_FILES.values()))))
