"""The fixture ``ferrite``. pytest loads this module through the package's entry point."""

from collections.abc import Iterator

import pytest

from .testing import ThrowawayServer


@pytest.fixture
def ferrite() -> Iterator[ThrowawayServer]:
    """An empty Ferrite database for one test, or the shared one at ``FERRITE_TEST_ENDPOINT``. Connect to ``ferrite.endpoint``."""
    with ThrowawayServer() as server:
        yield server
