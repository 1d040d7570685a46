"""Runs one harness under atheris, which takes over the process.

Usage: `under_atheris.py HARNESS FOLDER -runs=N -seed=N …`. Arguments after HARNESS go to libFuzzer. FOLDER contains raw
seed inputs and receives inputs that reach new code.
"""

import sys

import atheris

# The payload parser is native code, so the independent Python parser provides the coverage feedback.
INSTRUMENTED = [
    "independent",
    "postseal.wire",
    "postseal.ingest.receive",
    "postseal.registry.devices",
    "postseal.http.routing",
    "postseal.http.device",
    "postseal.http.request",
]

if __name__ == "__main__":
    with atheris.instrument_imports(include=INSTRUMENTED):  # pyright: ignore[reportUnknownMemberType, reportAttributeAccessIssue]  # no types
        from harnesses import HARNESSES
    atheris.Setup([sys.argv[0], *sys.argv[2:]], HARNESSES[sys.argv[1]])
    atheris.Fuzz()
