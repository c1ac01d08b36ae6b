"""Commands as jobs, with `Cluster`."""

from __future__ import annotations

import itertools
import os
import socket
from datetime import datetime, timedelta, timezone
from functools import partial
from pathlib import Path
from typing import Any

import clusters
import pytest
from clusters import SOON, Site

from ares import (
    AresError,
    Changes,
    Cluster,
    Executor,
    Options,
    Refused,
    TooLarge,
    Unreachable,
    _options,
)


def test_a_job_is_submitted_followed_and_fetched(cluster: Cluster, tmp_path: Path) -> None:
    command = ["sh", "-c", r"echo $WORD; printf 'gr\303'; sleep 0.2; printf '\274n\nend'; mkdir d; echo 7 >'d/a b'"]
    job = cluster.submit(command, env={"WORD": "one"}, gpus=1, time_limit="1h30m", hold=True, key="nächtlich")
    assert (
        cluster.submit(command, env={"WORD": "one"}, gpus=1, time_limit=5400, hold=True, key="nächtlich").id == job.id
    )
    assert job.why()["code"] == "HELD"
    assert job.id in [it["id"] for it in cluster.jobs(state="PENDING")]
    with pytest.raises(TimeoutError, match="is PENDING"):
        job.wait(0.01)
    job.release()
    assert list(job.logs(follow=True)) == ["one\n", "grün\n", "end"]
    assert job.wait(SOON)["result"]["outcome"] == "SUCCEEDED"
    assert job.why()["ended"].startswith("SUCCEEDED")
    assert list(job.logs(tail=2)) == ["nd"]
    assert job.usage() == []
    assert [(it["path"], it["size"]) for it in job.files()] == [("d/a b", 2)]
    assert job.fetch("d/a b", tmp_path).read_text() == "7\n"
    with pytest.raises(Refused, match="there is no other"):
        job.fetch("other", tmp_path)
    assert [it.name for it in tmp_path.iterdir()] == ["a b"]
    assert job.fetch("d/a b", f"{tmp_path}/new/results/") == tmp_path / "new/results/a b"
    assert job.fetch("d/a b", tmp_path / "other" / "renamed").read_text() == "7\n"
    assert not job.cancel()


def test_events_of_some_jobs_go_on_while_replicas_die(site: Site, cluster: Cluster) -> None:
    jobs = [cluster.submit(["true"], hold=True) for _ in range(6)]
    events = cluster.events("/results/", jobs=range(jobs[1].id, jobs[5].id + 1))
    seen = []
    jobs[0].cancel()
    for job, replica in zip(jobs[1:], ["r0", "r1", "r2", None, None], strict=True):
        if replica:
            site.kill(replica)
        job.cancel()
        seen += [event.key for event in itertools.islice(events, 1)]
        if replica:
            site.restart(replica)
    assert seen == [f"/results/{job.id}" for job in jobs[1:]]


def test_a_refusal_names_field_value_and_limit(cluster: Cluster) -> None:
    with pytest.raises(Refused, match="5000; at most 4096") as refused:
        cluster.submit(["true"], nodes=5000)
    assert (refused.value.status, list(refused.value.fields)) == (400, ["nodes"])
    with pytest.raises(TooLarge, match="at most 4194304"):
        cluster.submit(["echo", "x" * 10_000_000])
    with pytest.raises(TypeError, match="a list of words"):
        cluster.submit("python3 train.py")


def test_options_are_the_fields_of_a_submission(cluster: Cluster) -> None:
    fields = cluster.request("GET", "/openapi.json")["components"]["schemas"]["Submission"]["properties"]
    assert set(Options.__annotations__) - set(_options.SHORT) == set(fields) - {"command"}
    changes = cluster.request("GET", "/openapi.json")["components"]["schemas"]["Update"]["properties"]
    assert set(Changes.__annotations__) - set(_options.SHORT) == set(changes)


def test_a_sweep_is_updated_found_and_run_again(cluster: Cluster) -> None:
    command, labels = ["sh", "-c", "test $ARES_TASK_INDEX != 1"], {"run": "a, b & c"}
    items = [{"lr": 1.0}, {"lr": 0.01}]
    job = cluster.submit(
        command, items=items, labels=labels, gpus=1, gpu_types=["h1000"], retries=0, wait_for_nodes=True
    )
    assert (job.item(), job.task(1).item()) == (None, {"lr": 0.01})
    job.update(gpu_types=[], time_limit="2h", mem="1GiB", array_limit=1)
    ended = job.wait(SOON)
    assert (ended["limit_ms"], ended["mem_mib_per_rank"], job.ended_tasks("FAILED")) == (7_200_000, 1024, [1])

    def found(**chosen: Any) -> list[int]:
        return sorted(it["id"] - job.id for it in cluster.jobs(labels=labels, **chosen))

    assert found() == found(until=timedelta(hours=1)) == found(since=datetime.now() + timedelta(hours=1)) == []
    assert found(since=timedelta(hours=1)) == found(state=["SUCCEEDED", "FAILED"]) == [0, 1, 2]
    assert found(state="FAILED", whole=True, mine=True) == [0]
    assert job.resubmit(cancelled=True) == job.resubmit(failed=True, indexes=[0]) == []
    (again,) = job.resubmit(failed=True, time_limit="3h", afresh=True)
    assert (again.task(1).item(), again.wait(SOON)["limit_ms"], again.ended_tasks()) == ({"lr": 0.01}, 10_800_000, [1])


def test_a_sweep_yields_its_best_task_and_its_files(cluster: Cluster, tmp_path: Path) -> None:
    script = 'echo "${0#--lr=}" | tee model; echo "loss=${0#--lr=}"'
    sweep = cluster.submit(["sh", "-c", script], items=[{"lr": 3}, {"lr": 1}, {"lr": 2}])
    reader = cluster.submit(["cat", "0/model", "1/model", "2/model"], inputs=[(sweep, "model")])
    assert reader.wait(SOON)["result"]["outcome"] == "SUCCEEDED"
    assert list(reader.logs()) == ["3\n", "1\n", "2\n"]
    best = sweep.tasks(sort="loss")[0]
    assert (best["index"], best["parameters"], best["values"]) == (1, {"lr": 1}, {"loss": 1})
    with pytest.raises(Refused, match="loss"):
        sweep.tasks(sort="los")
    assert [(it["index"], it["path"]) for it in sweep.files()] == [(index, "model") for index in range(3)]
    assert (sweep.fetch("model", tmp_path / "all") / "2" / "model").read_text() == "2\n"
    with pytest.raises(ValueError, match="relative path"):
        sweep.remove_files("model", "")
    sweep.task(0).remove_files("model")
    assert [it["index"] for it in sweep.files()] == [1, 2]
    sweep.task(2).remove_files()
    assert [it["index"] for it in sweep.files()] == [1]
    assert [it.parent.name for it in sweep.fetch("model", tmp_path / "rest").glob("*/model")] == ["1"]
    sweep.remove_files()
    for job in (sweep, sweep.task(1)):
        with pytest.raises(Refused, match="removed"):
            job.files()


def test_files_are_read_as_they_are_now_and_removed_by_filters(cluster: Cluster) -> None:
    trainer = cluster.submit(["sh", "-c", "echo 1 >model; echo saved; sleep 600"], name="pinned")
    assert next(trainer.logs(follow=True)) == "saved\n"
    reader = cluster.submit(["cat", "model"], inputs=[f"{trainer.id}@now:model:ro"], persist=False)
    assert (reader.wait(SOON)["persist"], list(reader.logs())) == (None, ["1\n"])
    trainer.cancel()
    trainer.wait(SOON)
    with pytest.raises(Refused, match="no filter"):
        cluster.remove_files()
    assert cluster.remove_files(name="pinned", until=timedelta(days=1))["removed"] == []
    removal = cluster.remove_files(name="pinned")
    assert (removal["removed"], removal["kept"], removal["deleting"]) == ([trainer.id], [], [])


def test_a_sweep_is_read_with_the_reruns_of_its_failed_tasks(cluster: Cluster, tmp_path: Path) -> None:
    script = (
        f"[ $ARES_TASK_INDEX = 4 ] || [ -e {tmp_path}/fixed ] || exit 1; echo \"{{'i': $ARES_TASK_INDEX}}\" | tee m"
    )
    sweep = cluster.submit(["sh", "-c", script], array=range(4, 6), retries=0, persist=False)
    assert sweep.wait(SOON)["result"]["outcome"] == "FAILED"
    with pytest.raises(Refused, match="resume"):
        sweep.resubmit(failed=True, resume=True)
    (tmp_path / "fixed").touch()
    (again,) = sweep.resubmit(failed=True)
    again.wait(SOON)
    assert [row["id"] for row in sweep.tasks(sort="-i")] == [again.task(5).id, sweep.task(4).id]
    assert [(it["index"], it["path"]) for it in sweep.files()] == [(4, "m"), (5, "m")]
    assert (sweep.fetch("m", tmp_path / "all") / "5" / "m").read_text() == "{'i': 5}\n"


def test_a_tenant_can_share_its_members_jobs(cluster: Cluster) -> None:
    assert cluster.request("PUT", "/v1/tenants/team", {"members": ["ann", "bob"]})["members_read"] is False
    assert cluster.request("PUT", "/v1/tenants/team", {"members_read": True})["members_read"] is True
    cluster.request("DELETE", "/v1/tenants/team")


def test_the_files_of_a_huge_array_are_refused(cluster: Cluster, tmp_path: Path) -> None:
    array = cluster.submit(["true"], hold=True, array=range(10_000_000))
    with pytest.raises(TooLarge):
        array.files()
    with pytest.raises(TooLarge):
        array.fetch("model", tmp_path)
    array.cancel()


def test_items_reach_their_tasks_and_come_back_as_they_are(cluster: Cluster) -> None:
    items = [{"lr": 1.8851465981286194e-05, "seed": 2**127 + 1, "name": "grün"}, None, "7"]
    job = cluster.submit(["sh", "-c", "printenv ARES_TASK_ITEM"], items=items)
    job.wait(SOON)
    (again,) = job.resubmit(indexes=[0])
    assert [job.task(index).item() for index in range(3)] == items
    assert again.task(0).item() == items[0]
    wanted = f'{{"lr":1.8851465981286194e-05,"seed":{2**127 + 1},"name":"grün"}}\n'
    assert list(job.task(0).logs()) == list(again.task(0).logs(follow=True)) == [wanted]
    again.wait(SOON)


def test_a_job_waits_for_jobs_and_their_ids(cluster: Cluster) -> None:
    first, second = (cluster.submit(["true"], hold=True) for _ in range(2))
    job = cluster.submit(["true"], after=[first, {"job": second, "kind": "afterany"}])
    assert job.show()["after"] == [{"job": first.id, "kind": "afterok"}, {"job": second.id, "kind": "afterany"}]
    job.update(after=[second.id])
    assert job.show()["after"] == _options.fields({"after": second})["after"] == [{"job": second.id, "kind": "afterok"}]
    with pytest.raises(TypeError, match="expected a Job, its id"):
        _options.fields({"after": "afterok:17"})
    assert all(it.cancel() for it in (job, first, second))


def test_options_are_read_as_people_write_them() -> None:
    begin = datetime(2030, 1, 2, 3, tzinfo=timezone.utc)
    read = _options.fields({"time_limit": timedelta(hours=1), "mem": "1.5G", "array": range(10), "begin": begin})
    assert datetime.fromisoformat(read.pop("begin")) == begin
    assert read == {"limit_ms": 3_600_000, "mem_mib_per_rank": 1536, "array": [[0, 9]]}
    for name, value in [("time_limit", "30"), ("time_limit", "1:30"), ("mem", 16), ("array", range(0))]:
        with pytest.raises(ValueError, match=f"^{name}=.*expected"):
            _options.fields({name: value})


def test_a_dead_address_is_passed_over_or_named(site: Site) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        dead = f"127.0.0.1:{closed.getsockname()[1]}"
        assert [it["name"] for it in Cluster([dead, dead, *site.servers], patience=SOON).nodes()] == ["gpus"]
        with pytest.raises(Unreachable, match=f"{dead}: .*refused.*key='python-"):
            Cluster(dead, patience=0.1).submit(["true"])
    with pytest.raises(AresError, match="use host:port"):
        Cluster("a b")


def test_a_secure_cluster_is_known_by_its_token(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with clusters.site(tmp_path, 1, secure=True) as site:
        own = site.ares("token", "create", "--name", "notebook", "--expires", "1h")
        monkeypatch.setenv("ARES_SERVER", site.servers[0])
        monkeypatch.setenv("ARES_TOKEN", own)
        with Executor(Cluster(patience=SOON)) as pool:
            future = pool.submit(pow, 2, 10)
            assert future.result(SOON) == 1024

        alice = site.ares("token", "create", "--user", "alice", "--name", "alice", "--expires", "1h")
        with pytest.raises(Refused, match="NOT_OWNER"):
            Cluster(token=alice).job(future.job.id).files()
        # A search does not tell labels that are hidden.
        labelled = Cluster().submit(["true"], hold=True, labels={"secret": "7"})
        assert [it["id"] for it in Cluster().jobs(labels={"secret": "7"}, mine=True)] == [labelled.id]
        assert list(Cluster(token=alice).jobs(labels={"secret": "7"})) == []
        # The token is not shown to a cluster with another CA.
        with pytest.raises(Unreachable, match="not of the cluster with the CA 0000"):
            Cluster(token="ares-t-" + "0" * 64).revision()

        monkeypatch.delenv("ARES_TOKEN")
        monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path))
        (tmp_path / "ares").mkdir()
        (tmp_path / "ares/login").write_text(f"{site.servers[0]} {alice}\n")
        assert Cluster().submit(["true"], hold=True).show()["user"] == "alice"


def test_a_job_on_two_pages_is_listed_once(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    answers = iter(
        [
            {"jobs": [{"id": 9}, {"id": 8}], "next_page": "archived-first"},
            {"jobs": [{"id": 8}, {"id": 3}], "next_page": None},
        ]
    )
    with monkeypatch.context() as patched:
        patched.setattr(cluster._transport, "json", lambda _: next(answers))
        assert [job["id"] for job in cluster.jobs(ended=True)] == [9, 8, 3]


def test_a_job_has_the_umask_of_its_submitter(cluster: Cluster) -> None:
    command = ["sh", "-c", "umask"]
    before = os.umask(0o027)
    try:
        job = cluster.submit(command, key="umask")
        with Executor(cluster) as pool:
            assert pool.submit(os.umask, 0o027).result(SOON) == 0o027
    finally:
        os.umask(before)
    assert list(job.logs(follow=True)) == ["0027\n"]
    assert cluster.submit(command, key="umask").id == job.id
    assert cluster.request("POST", "/v1/jobs", {"command": command}, key="umask")["id"] == job.id


def test_within_a_job_the_client_calls_as_its_owner(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ARES_OWNER", "ada")
    monkeypatch.setenv("ARES_INITIAL_USER", os.environ["USER"])
    job = site.client().submit(["true"], hold=True)
    assert job.show()["user"] == "ada"
    assert job.cancel()


def test_a_job_waits_out_an_outage_of_its_own_cluster_only(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ARES_INITIAL_SERVER", "127.0.0.1:1")
    monkeypatch.setenv("ARES_SERVER", "127.0.0.1:1")
    assert Cluster()._transport.patience_s == float("inf")
    assert Cluster(patience=5)._transport.patience_s == 5
    monkeypatch.setenv("ARES_SERVER", "127.0.0.1:2")
    assert Cluster()._transport.patience_s == 60


def test_a_job_follows_its_agent_to_new_replicas(site: Site, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        for name in ("ARES_SERVER", "ARES_INITIAL_SERVER"):
            monkeypatch.setenv(name, f"127.0.0.1:{closed.getsockname()[1]}")
        monkeypatch.setenv("ARES_ATTEMPT_DIR", str(tmp_path))
        with pytest.raises(Unreachable):
            Cluster(patience=0).revision()
        cluster = Cluster(patience=SOON)
        (tmp_path / "replicas").write_text(f"c0ffee 0.7 {','.join(site.servers)}")
        assert cluster.revision() > 0
        monkeypatch.setenv("ARES_CUSTOM_SERVER", "1")
        with pytest.raises(Unreachable):
            Cluster(patience=0).revision()


def test_a_lent_task_cannot_change_the_job_with_its_array_id(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    array = site.client().submit(["true"], hold=True, array=range(2)).id
    monkeypatch.setenv("ARES_INITIAL_SERVER", ",".join(site.servers))
    monkeypatch.setenv("ARES_ARRAY_JOB_ID", str(array))
    at_home = site.client().job(array)
    monkeypatch.setenv("ARES_HOME_JOB", f"munich/{array + 1}")
    job = site.client().job(array)
    for call in (job.cancel, job.kill, job.release, partial(job.update, nice=1), partial(job.task, 0)):
        with pytest.raises(AresError):
            call()
    assert job.show()["state"] == "PENDING"
    assert at_home.cancel()


def test_fetch_never_replaces_a_file_by_another_unasked(cluster: Cluster, tmp_path: Path) -> None:
    job = cluster.submit(["sh", "-c", "mkdir a b c; echo 1 | tee a/x >b/x; echo 2 >c/x"])
    job.wait(SOON)
    assert job.fetch("a/x", tmp_path) == job.fetch("b/x", tmp_path)
    with pytest.raises(FileExistsError):
        job.fetch("c/x", tmp_path)
    assert [it.read_text() for it in tmp_path.iterdir()] == ["1\n"]
    assert job.fetch("c/x", tmp_path / "x").read_text() == "2\n"


def test_a_sweeps_tasks_get_their_items_or_it_is_refused(cluster: Cluster, tmp_path: Path) -> None:
    items = [{"amp": False}, {"amp": True}]
    (tmp_path / "deaf.sh").write_text('# "$@"\necho')
    for command in (["sh", "deaf.sh"], ["sh", "-c", "echo"], ["sh", "-c", 'echo "$@"'], ["echo", "{}"]):
        with pytest.raises(ValueError, match="task"):
            cluster.submit(command, directory=tmp_path, items=items)
    sweep = cluster.submit(["sh", "-c", 'echo "$@"', "sh"], items=items)
    sweep.wait(SOON)
    assert list(sweep.task(0).logs()) == ["--amp=false\n"]
