"""The walkthrough in docs/delivering.md produces the documented output."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest
import tables
from programs import of_deployment, serving
from typed import Typed, blocks_of, commands, shell, staged

from ports import free_port
from postseal.database.access import Access
from postseal.rules.delivery import Code, EnqueueCode

PAGE = (tables.DOCS / "delivering.md").read_text()
BLOCKS = blocks_of(staged(PAGE, "delivering.md"))


@pytest.fixture
def typed(access: Access, tmp_path: Path) -> Iterator[Typed]:
    """A shell with a running service that has no worker."""
    deployment = of_deployment(access, tmp_path)
    with (
        serving(deployment, tmp_path) as url,
        shell({"http://127.0.0.1:8080": url, "9000": str(free_port())}, deployment, tmp_path) as typed,
    ):
        yield typed


@pytest.mark.soak
def test_the_walkthrough_prints_the_documented_output(typed: Typed, tmp_path: Path):
    """Ids, times and column widths are ignored."""
    printed: list[tuple[str, str]] = []
    for kind, block in BLOCKS:
        for command, expected in commands(block):
            if kind == "beside":
                typed.begin(command, expected, tmp_path / "beside.log")
            else:
                printed.append(typed.run(command, expected))
    assert [ours for _, ours in printed] == [theirs for theirs, _ in printed]
    assert "both signatures verified" in (tmp_path / "beside.log").read_text()


def test_every_code_is_documented():
    """The page's table names each code of an attempt, and the protocol's table each code of an intent."""
    section = PAGE.split("### Failure codes")[1].split("\n## ")[0]
    codes = {code for row in tables.rows(section) for code in row[0].split("`, `")}
    assert codes == {*Code}
    enqueueing = (tables.DOCS / "protocol.md").read_text().split("### Enqueueing")[1].split("\n### ")[0]
    assert set(re.findall(r"\| `(\w+)` \|$", enqueueing, re.MULTILINE)) == {*EnqueueCode}


def test_every_block_is_run():
    assert PAGE.count("```console") == len(blocks_of(PAGE))
