"""In each situation, the command, HTTP, Python and the page tell the same facts."""

from __future__ import annotations

import html
import json
import re
import urllib.request
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import pytest
from clusters import SOON, Site, until

from ares import Cluster, Job

# The keys of an array's counts, with the page's words for them.
COUNTS = {
    "not_started": "waiting",
    "under_way": "in progress",
    "succeeded": "succeeded",
    "failed": "failed",
    "cancelled": "cancelled",
}
# `ares wait` has given up.
UNFINISHED = 7
# Task 0 succeeds. The others fail without a file of their index, and otherwise run while it has text.
TASK = """
echo index=$ARES_TASK_INDEX
[ $ARES_TASK_INDEX = 0 ] && exit
[ -e "$CONTROL/$ARES_TASK_INDEX" ] || exit 3
while [ -s "$CONTROL/$ARES_TASK_INDEX" ]; do sleep 0.1; done
"""


@dataclass(frozen=True)
class Facts:
    state: str
    # Of a sweep: its counts that are not 0, the state of each task, and the number of its reruns.
    counts: Mapping[str, int] = field(default_factory=dict)
    tasks: tuple[str, ...] = ()
    reruns: int = 0
    is_held: bool = False
    # From its efficiency: each node, with the number of its GPUs.
    used: tuple[tuple[str, int], ...] = ()


def facts_of_json(job: Mapping[str, Any], rows: Callable[[], list[dict[str, Any]]]) -> Facts:
    array = job["array"] or {}
    return Facts(
        job["state"],
        {name: array[name] for name in COUNTS if array.get(name)},
        tuple(row["state"] for row in rows()) if array else (),
        len(array.get("reruns", ())),
        job["reason_code"] == "HELD",
        tuple((it["node"], len(it["gpus"])) for it in (job.get("efficiency") or {}).get("nodes", ())),
    )


def facts_of_page(page: str) -> Facts:
    def part(pattern: str) -> str:
        found = re.search(pattern, page, re.DOTALL)
        return html.unescape(found[1]) if found else ""

    def badges(text: str) -> list[str]:
        return [it.upper() for it in re.findall(r'class="badge \w+">([^<]*)', text)]

    progress = part(r">Tasks</(?:dt|th)>(.*?)</(?:dd|td)>")
    efficiency = part(r'id="efficiency"(.*?)</section>')
    return Facts(
        badges(part(r"<h1>(.*?)</h1>"))[0],
        {name: int(found[1]) for name, word in COUNTS.items() if (found := re.search(rf"(\d+) {word}", progress))},
        tuple(badges(part(r'aria-label="Tasks"(.*?)</table>'))),
        len(badges(part(r">Reruns</(?:dt|th)>(.*?)</(?:dd|td)>"))),
        ">HELD<" in page,
        tuple((node, efficiency.count("GPU #")) for node in re.findall(r"<bdi>(.*?)</bdi>", efficiency)),
    )


def check_agreement(site: Site, job: Job, expected: Facts, exit_code: int) -> None:
    def get(path: str) -> str:
        direct = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with direct.open(f"http://{site.servers[0]}{path}", timeout=SOON) as response:
            return str(response.read().decode())

    id = str(job.id)
    told = {
        "command": facts_of_json(site.json("show", id), lambda: site.json("show", id, "--tasks")),
        "http": facts_of_json(
            json.loads(get(f"/v1/jobs/{id}")), lambda: json.loads(get(f"/v1/jobs/{id}/table"))["tasks"]
        ),
        "page": facts_of_page(get(f"/jobs/{id}")),
        "python": facts_of_json(job.show(), job.tasks),
    }
    assert told == dict.fromkeys(told, expected)
    patience = "1s" if exit_code == UNFINISHED else f"{SOON}s"
    assert site.attempt(site.binary, "wait", "--patience", patience, id).returncode == exit_code
    if exit_code == UNFINISHED:
        with pytest.raises(TimeoutError):
            job.wait(0.01)
    else:
        assert job.wait(SOON)["result"]["outcome"] == expected.state
    if expected.tasks:
        assert job.ended_tasks("FAILED") == [index for index, it in enumerate(expected.tasks) if it == "FAILED"]


def test_a_sweep_has_one_answer_on_its_way_to_success(site: Site, cluster: Cluster, tmp_path: Path) -> None:
    sweep = cluster.submit(["sh", "-c", TASK], array=range(3), retries=0, env={"CONTROL": str(tmp_path)})
    blocker = cluster.submit(["true"], hold=True)

    def fail() -> None:
        sweep.wait(SOON)

    def mend_one_alone() -> None:
        (tmp_path / "1").touch()
        sweep.task(1).resubmit()[0].wait(SOON)

    def hold_a_rerun() -> None:
        (tmp_path / "2").write_text("run")
        (rerun,) = sweep.resubmit(failed=True, after=[blocker])
        sweep.hold()
        rerun.update(after=[])

    def release_the_rerun() -> None:
        sweep.release()
        until("the rerun runs", lambda: sweep.tasks()[2]["state"] == "RUNNING")

    def cancel_the_rerun() -> None:
        sweep.cancel()
        sweep.wait(SOON)

    def mend_the_rest() -> None:
        (tmp_path / "2").write_text("")
        sweep.resubmit(cancelled=True)
        sweep.wait(SOON)

    def two_succeeded(state: str, count: str, reruns: int) -> Facts:
        return Facts(state, {"succeeded": 2, count: 1}, ("SUCCEEDED", "SUCCEEDED", state), reruns)

    for reach, expected, exit_code in [
        (fail, Facts("FAILED", {"succeeded": 1, "failed": 2}, ("SUCCEEDED", "FAILED", "FAILED")), 1),
        (mend_one_alone, two_succeeded("FAILED", "failed", 1), 1),
        (hold_a_rerun, replace(two_succeeded("PENDING", "not_started", 2), is_held=True), UNFINISHED),
        (release_the_rerun, two_succeeded("RUNNING", "under_way", 2), UNFINISHED),
        (cancel_the_rerun, two_succeeded("CANCELLED", "cancelled", 2), 130),
        (mend_the_rest, Facts("SUCCEEDED", {"succeeded": 3}, ("SUCCEEDED",) * 3, 3), 0),
    ]:
        reach()
        print("after", reach.__name__)
        check_agreement(site, sweep, expected, exit_code)
    blocker.cancel()


@pytest.mark.parametrize(("code", "gpus", "state"), [(3, 0, "FAILED"), (0, 2, "SUCCEEDED")])
def test_a_job_has_one_answer_with_its_efficiency(
    site: Site, cluster: Cluster, code: int, gpus: int, state: str
) -> None:
    job = cluster.submit(["sh", "-c", f"exit {code}"], gpus=gpus, retries=0)
    job.wait(SOON)
    check_agreement(site, job, Facts(state, used=(("gpus", gpus),)), code)
    assert site.json("show", str(job.id))["efficiency"] == job.show()["efficiency"]
