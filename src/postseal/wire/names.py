"""The syntax of identifiers (protocol section 1). Use the patterns with `fullmatch`."""

import re
from typing import Final

ID: Final = re.compile("[a-z0-9][a-z0-9._-]{0,62}")  # tenants, projects, producers, devices and destinations
IDEMPOTENCY_KEY: Final = re.compile("[A-Za-z0-9._:-]{8,128}")
KEYID: Final = re.compile("[A-Za-z0-9_-]{43}")
