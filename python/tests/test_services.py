"""Services, with Python's file server as the backend."""

from __future__ import annotations

import sys
import urllib.error
import urllib.request
from datetime import timedelta
from pathlib import Path

import clusters
import pytest
from clusters import SOON, until

from ares import CannotRunWarning, Cluster, Refused

SERVER = ["sh", "-c", 'exec "$0" -u -m http.server --bind 127.0.0.1 $PORT', sys.executable]


def get(url: str, token: str = "unused") -> str:
    request = urllib.request.Request(url, headers={"Authorization": f"Bearer {token}"})
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=SOON) as response:
        return str(response.read().decode())


def test_a_service_wakes_rolls_out_and_is_removed(cluster: Cluster, tmp_path: Path) -> None:
    (tmp_path / "version").write_text("one")
    for _ in range(2):
        service = cluster.deploy("files", SERVER, ready="/", gpus=1, upload=tmp_path, key="first")
    assert (service.show()["generation"], service.why()["code"], list(service.logs())) == (1, "IDLE", [])
    url = f"{service.url()}/version"
    assert get(url) == "one"
    [first] = service.instances()
    until("the request is logged", lambda: "GET /version" in "".join(service.logs()))

    (tmp_path / "version").write_text("two")
    cluster.deploy("files", SERVER, ready="/", upload=tmp_path, instances=(1, 2), keep_warm=timedelta(hours=2))
    until("the new generation responds", lambda: get(url) == "two")
    assert first.wait(SOON)["state"] == "CANCELLED"
    [listed] = cluster.services()
    assert [listed[key] for key in ("min_instances", "max_instances", "keep_warm_ms")] == [1, 2, 7_200_000]

    [second] = service.instances()
    cluster.service("files").remove()
    assert second.wait(SOON)["state"] == "CANCELLED"
    with pytest.raises(Refused, match="NOT_FOUND"):
        service.show()


def test_a_service_that_cannot_run_warns_and_explains(cluster: Cluster) -> None:
    with pytest.warns(CannotRunWarning) as caught:
        service = cluster.deploy("huge", SERVER, ready="/", gpus=64, instances=1, wait_for_nodes=True)
    assert caught[0].filename == __file__
    until("an instance is queued", service.instances)
    assert service.why()["code"] == service.instances()[0].why()["code"]
    service.remove()


def test_an_invalid_deployment_names_the_argument(cluster: Cluster) -> None:
    with pytest.raises(ValueError, match="idle_after="):
        cluster.deploy("bad", SERVER, ready="/", idle_after="soon")
    with pytest.raises(TypeError, match="instances="):
        cluster.deploy("bad", SERVER, ready="/", instances=range(4))  # type: ignore[arg-type]
    with pytest.raises(Refused) as refusal:
        cluster.deploy("bad", SERVER, ready="/", gpus=3, ranks_per_node=2)
    assert list(refusal.value.fields) == ["job.gpus"]


def test_a_token_works_until_it_is_revoked(tmp_path: Path) -> None:
    with clusters.site(tmp_path, 1, secure=True) as site:
        cluster = Cluster(site.servers, token=site.ares("token", "create", "--name", "own", "--expires", "1h"))
        service = cluster.deploy("private", SERVER, ready="/")
        token = service.create_token("colleague", expires="1h")
        assert [it["name"] for it in service.show()["tokens"]] == ["colleague"]
        # The listener also accepts plaintext from its own host.
        url = service.url().replace("https:", "http:") + "/"
        assert "Directory listing" in get(url, token)
        service.revoke_token("colleague")
        with pytest.raises(urllib.error.HTTPError, match="401"):
            get(url, token)
