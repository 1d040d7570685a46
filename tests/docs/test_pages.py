"""Consistency of the docs: links, glossary, commands, test vector and no machine-specific details."""

import base64
import re
import tomllib
from collections.abc import Iterator
from contextlib import redirect_stdout
from functools import cache
from io import StringIO
from itertools import pairwise
from pathlib import Path

import pytest
import tables

from postseal.cli import ON_DEVICE, program
from postseal.cli.own_device import parser
from postseal.database.migrate import LIMIT_APPLICATIONS
from postseal.fleet.alert_rules import RULES
from postseal.wire import ed25519, proofs
from postseal.wire.envelope import pae, sign_payload, undecodable_identity, wrap
from postseal.wire.payload import parse_payload, validate_event

PROTOCOL = (tables.DOCS / "protocol.md").read_text()
GLOSSARY = (tables.DOCS / "glossary.md").read_text()
OPERATIONS = (tables.DOCS / "operations.md").read_text()

LINK = re.compile(r"\[[^\]]*\]\(([^)\s]+)\)")
HEADING = re.compile(r"^#+ (.*)$", re.MULTILINE)
COMMAND = re.compile(r"\bpostseal ([a-z]+(?:-[a-z]+)*)(?: ([a-z]+(?:-[a-z]+)*))?([^`\n]*)")
SOURCES = "".join(path.read_text() for path in (tables.ROOT / "src").rglob("*.py"))

# Split into pieces so that this file does not match.
OF_A_MACHINE = re.compile(
    "|".join(
        ["/" + folder + "/(?!someone)[a-z0-9]" for folder in ("work", "root", "home", "Users", "opt")]
        + [r"(?:https?|file)://[^\s)\"'`]*" + word for word in ("pypi", "/simple/", "registry", "mirror")]
    )
)
READABLE = {".md", ".py", ".toml", ".txt", ".sql", ".json", ".yml", ".yaml", ".sh", ".cfg", ""}


def without_blocks(page: str) -> str:
    """A page without its fenced blocks."""
    return re.sub(r"^```.*?^```$", "", page, flags=re.MULTILINE | re.DOTALL)


def anchors(page: Path) -> set[str]:
    """The anchors of a page's headings, as they are made from them."""
    headings = HEADING.findall(without_blocks(page.read_text()))
    return {re.sub(r"[^a-z0-9 -]", "", heading.lower()).replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("page", tables.PAGES, ids=lambda page: page.relative_to(tables.ROOT).as_posix())
def test_links_resolve(page: Path):
    """Each link inside the repository leads to a file, and to a heading where it names one."""
    for link in LINK.findall(without_blocks(page.read_text())):
        if link.startswith("https://"):
            continue
        name, _, anchor = link.partition("#")
        target = (page.parent / name) if name else page
        assert target.exists(), link
        assert not anchor or anchor in anchors(target), link


def test_nothing_advises_installing_from_a_package_index():
    """The package is not published, so its name could install someone else's code."""
    text = SOURCES + "".join(page.read_text() for page in tables.PAGES)
    assert re.findall(r"(?i)install\s+['`]?postseal\[|pip install ['`]?postseal", text) == []


def test_the_package_description_has_no_relative_links_and_only_the_readmes_tested_code():
    text = tomllib.loads((tables.ROOT / "pyproject.toml").read_text())["project"]["readme"]["text"]
    assert [link for link in LINK.findall(text) if not link.startswith("https://")] == []
    readme = (tables.ROOT / "README.md").read_text()
    assert [code for code in re.findall(r"```python.*?```", text, re.DOTALL) if code not in readme] == []


def test_every_page_is_linked():
    """Each page in docs/ can be reached from the README."""
    reached, waiting = set[Path](), [tables.ROOT / "README.md"]
    while waiting:
        page = waiting.pop()
        if page in reached or page.suffix != ".md":
            continue
        reached.add(page)
        links = [link.partition("#")[0] for link in LINK.findall(without_blocks(page.read_text()))]
        waiting += [(page.parent / link).resolve() for link in links if link and not link.startswith("https://")]
    assert {page for page in tables.PAGES if page.is_relative_to(tables.DOCS)} <= reached


def glossary() -> list[list[str]]:
    """The rows of the glossary: term and meaning."""
    lines = [line for line in GLOSSARY.splitlines() if line.startswith("| ")][1:]
    return [[cell.strip() for cell in line.strip("|").split("|")] for line in lines]


def test_glossary_terms_are_sorted_and_unique():
    words = [word.casefold() for word, *_ in glossary()]
    assert all(earlier < later for earlier, later in pairwise(words))


def test_glossary_words_are_used():
    """Each word of the glossary is used in the code or on another page."""
    pages = "".join(page.read_text() for page in tables.PAGES if page.name != "glossary.md")
    used = (SOURCES + pages).casefold()
    assert [word for word, *_ in glossary() if word.casefold() not in used] == []


def commands() -> Iterator[tuple[str, str, str]]:
    """Every `postseal …` that a page or an alert names: its noun or verb, what follows, and the rest."""
    for page in tables.PAGES:
        text = page.read_text()
        blocks = "\n".join(re.findall(r"^```sh\n(.*?)^```$", text, re.MULTILINE | re.DOTALL))
        spans = "\n".join(re.findall(r"`([^`\n]+)`", without_blocks(text)))
        yield from COMMAND.findall(blocks + "\n" + spans)
    yield from COMMAND.findall("\n".join(query for rule in RULES for query in rule.queries))


@pytest.mark.parametrize("named", sorted(set(commands())), ids=" ".join)
def test_commands_exist(named: tuple[str, str, str]):
    """The documented options must exist too."""
    first, second, rest = named
    options = on_device(second, rest) if first == "device" and second in ON_DEVICE else of_service(first, second)
    assert set(re.findall(r"(?<!\S)--[a-z-]+", rest)) <= options


@cache
def of_service(first: str, second: str) -> set[str]:
    """Return the options of a server command."""
    if first in program.NOUNS and not second:
        return {"--help"}
    found, _ = program.find_command([first, second])
    return {"--help", *(name for parameter in found.parameters for name in parameter.names)}


def on_device(verb: str, rest: str) -> set[str]:
    """Return the options of a device command from its help text."""
    words = [verb, *(rest.split()[:1] if verb == "outbox" else []), "--help"]
    with redirect_stdout(StringIO()) as output, pytest.raises(SystemExit, match="0"):
        parser().parse_args(words)
    return set(re.findall(r"--[a-z-]+", output.getvalue()))


def test_documented_application_login_limits_match_the_embedded_database():
    assert LIMIT_APPLICATIONS.strip() in OPERATIONS


def vector(name: str) -> bytes:
    """The one line of a marked block of the protocol."""
    [line] = re.findall(rf"<!-- vector: {name} -->\n```json\n(.*)\n```", PROTOCOL)
    return line.encode()


def test_the_section_12_test_vector_is_consistent():
    seed = bytes(range(32))
    public_key = ed25519.public_key(seed)
    payload, body = vector("payload"), vector("envelope")
    validate_event(parse_payload(payload))
    signed = sign_payload(payload, seed)
    assert wrap(signed.payload, signed.keyid, signed.signature) == body
    proof = proofs.sign_proof(seed, code="example-code", device="device-01", keyid=signed.keyid, tenant="acme")
    expected = [
        public_key.hex(),
        ed25519.thumbprint(public_key),
        signed.identity.hex(),
        undecodable_identity(b"").hex(),
        f"An event, {len(payload)} bytes",
        pae("http://example.com/HelloWorld", b"hello world").decode(),
        *(base64.urlsafe_b64encode(raw).rstrip(b"=").decode() for raw in (public_key, proof)),
    ]
    fields = proofs.sign_request(seed, method="POST", path="/v1/deliveries/claim", body=b'{"number":1}')
    expected.append("\n".join(f"{name}: {value}" for name, value in fields.items()))
    section = PROTOCOL.split("## 12.")[1]
    assert [text for text in expected if text not in section] == []


def tracked() -> list[Path]:
    """List the project's files, excluding caches and build output."""
    top = [path for path in tables.ROOT.glob("[!.]*") if path.name not in {"dist", "build"}]
    paths = top + [path for folder in top for path in folder.rglob("[!.]*")]
    return [
        path
        for path in paths
        if path.suffix in READABLE and path.is_file() and "/." not in str(path.relative_to(tables.ROOT))
    ]


def test_no_file_contains_a_local_path_or_package_index_url():
    files = tracked()
    assert len(files) > 50
    found = {
        path.relative_to(tables.ROOT).as_posix(): match[0]
        for path in files
        if (match := OF_A_MACHINE.search(path.read_text("utf-8", "replace")))
    }
    assert found == {}
