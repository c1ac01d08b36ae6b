from __future__ import annotations

import os
import pwd
from collections.abc import Iterator

import clusters
import pytest

from ares import Cluster


@pytest.fixture(scope="session", autouse=True)
def _own_settings(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """No test finds the cluster or the login of the person who runs it."""
    with pytest.MonkeyPatch.context() as patch:
        for name in [name for name in os.environ if name.startswith("ARES_") and name != "ARES_TEST_TASKS"]:
            patch.delenv(name)
        empty = tmp_path_factory.mktemp("settings")
        patch.setenv("XDG_CONFIG_HOME", str(empty))
        patch.setenv("ARES_GATE", str(empty / "gate"))
        patch.setenv("USER", pwd.getpwuid(os.getuid()).pw_name)
        yield


@pytest.fixture(scope="session")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[clusters.Site]:
    with clusters.site(tmp_path_factory.mktemp("open cluster"), 3) as made:
        yield made


@pytest.fixture
def cluster(site: clusters.Site) -> Cluster:
    return site.client()
