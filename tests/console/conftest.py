"""One console for the tests of a module."""

from collections.abc import Iterator

import pytest
from console_site import ConsoleSite, Tenant, running_console

from postseal.database.access import Access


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
