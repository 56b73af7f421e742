import pytest

from tests.lab.manual_hub import ManualHub


@pytest.fixture
def site(debian_site):
    return debian_site


@pytest.fixture
def hub(site):
    return ManualHub(site)
