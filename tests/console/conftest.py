"""One console and one browser for the tests of a module."""

import shutil
from collections.abc import Iterator

import pytest
from console_site import ConsoleSite, Tenant, follow, running_console
from playwright.sync_api import Page, expect, sync_playwright

from postseal.database.access import Access
from until import WAIT_LIMIT_S

DESKTOP = {"width": 1280, "height": 800}
PRIVATE_HOST = "private.localhost"


@pytest.fixture(scope="module")
def site(shared_access: Access, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ConsoleSite]:
    """A service with default settings."""
    with running_console(shared_access, tmp_path_factory.mktemp("keys")) as site:
        yield site


@pytest.fixture(scope="module")
def sample(site: ConsoleSite) -> Tenant:
    """A tenant that no test changes."""
    return Tenant(site)


@pytest.fixture
def tenant(site: ConsoleSite) -> Tenant:
    """A tenant for this test."""
    return Tenant(site)


@pytest.fixture
def bare(site: ConsoleSite) -> Tenant:
    """A tenant for this test that has only its devices, and is much cheaper."""
    return Tenant(site, is_bare=True)


@pytest.fixture(scope="module")
def tab(site: ConsoleSite) -> Iterator[tuple[Page, list[str]]]:
    """One signed-in tab, and its errors. Playwright's event loop must end before other modules run theirs."""
    chromium = shutil.which("chromium-headless-shell") or shutil.which("chromium")  # The shell needs less CPU time.
    assert chromium, "These tests need Chromium: apt-get install chromium"
    expect.set_options(timeout=WAIT_LIMIT_S * 1000)
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=chromium, args=["--disable-gpu"])
        page, errors = browser.new_page(base_url=site.url.replace("127.0.0.1", PRIVATE_HOST)), list[str]()
        page.set_default_timeout(WAIT_LIMIT_S * 1000)
        page.add_init_script(f"sessionStorage.paused = 'yes'; localStorage.host = '{PRIVATE_HOST}'")
        page.on("pageerror", lambda error: errors.append(str(error)))
        page.on("console", lambda message: "Content Security Policy" in message.text and errors.append(message.text))
        yield page, errors
        browser.close()


@pytest.fixture
def page(site: ConsoleSite, tab: tuple[Page, list[str]]) -> Iterator[Page]:
    """The tab, with a session for all tenants."""
    page, errors = tab
    errors.clear()
    page.emulate_media(color_scheme="light")
    page.set_viewport_size(DESKTOP)
    if not page.context.cookies():
        page.goto(site.link(), wait_until="commit")
        page.wait_for_selector("#with-link")
        page.wait_for_load_state()
        follow(page, page.get_by_role("button", name="Continue"))
    yield page
    assert errors == []
