"""The client of a cluster."""

from __future__ import annotations

import os
import warnings
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

from . import _environment, _needed_variables, _options, _parent, _project, _settings, _sweeps, _umask
from ._errors import CannotRunWarning, pass_on_warning
from ._job import Job, warn_of_remainder
from ._options import Options
from ._pages import once, pages
from ._scripts import Scripts
from ._service import Service, service_path
from ._transport import AGENT_ANSWERS_S, Messages, Request, Transport
from ._upload import Upload, without_upload

if TYPE_CHECKING:
    from typing_extensions import Unpack


@dataclass(frozen=True)
class Event:
    """A key of the cluster changed, such as `/results/17`. `value` is None if it was deleted."""

    revision: int
    key: str
    value: Any


class Cluster:
    """A cluster of Ares. Threads may share it.

    servers   replicas, as "a:7401,b:7401" or a list. By default ARES_SERVER, or those of `ares config`
    token     for a secure cluster. By default ARES_TOKEN, ARES_TOKEN_FILE, or that of `ares login` or `ares gate`
    ca        the fingerprint of a secure cluster's CA, or the file of its certificate. A token names it by itself
    user      whom an open cluster takes you for; by default your account, and within a job its owner
    patience  seconds for which a request goes from replica to replica before it raises `Unreachable`; by default
              60, and unlimited in a job that calls its own cluster
    project   whether jobs take their defaults from the nearest ares.toml
    """

    def __init__(
        self,
        servers: str | Sequence[str] | None = None,
        *,
        token: str | None = None,
        ca: str | os.PathLike[str] | None = None,
        user: str | None = None,
        patience: float | None = None,
        project: bool = True,
    ) -> None:
        self._timeout_s = 60.0 if patience is None else patience
        self._is_in_job = not servers and _settings.calls_own_cluster()
        # If an outage outlasts the job's lease, its node ends this process.
        unlimited = patience is None and self._is_in_job
        self._transport = Transport(
            _settings.find(servers, token, ca, user), float("inf") if unlimited else self._timeout_s
        )
        self._find_project = _project.find if project else _project.Project

    def submit(
        self, command: Sequence[str | os.PathLike[str]], *, key: str | None = None, **options: Unpack[Options]
    ) -> Job:
        """Submits a command, which no shell reads. The same `key` again returns the same job, for a day."""
        project = self._find_project()
        submission = _submission(command, options, project, self._is_in_job)
        if "upload" in submission:
            submission = Upload(self._transport, submission, project.env_files).send(submission)
        answer = self.request("POST", "/v1/jobs", _umask.added(submission), key=key)
        pass_on_warning(answer)
        return Job(self._transport, answer["id"])

    def preview(self, command: Sequence[str | os.PathLike[str]], **options: Unpack[Options]) -> dict[str, Any]:
        """When and where the job would start, as `Job.why` tells it. Nothing is submitted."""
        submission = _submission(command, options, self._find_project(), self._is_in_job)
        if "upload" in submission:
            submission = without_upload(submission)
        why: dict[str, Any] = self.request("POST", "/v1/preview", submission)
        return why

    def job(self, id: int | str) -> Job:
        """The job that `ares show` finds for 17, "17_2", "last", a name, or a name and an index such as "tune_2".

        Raises `Refused` with the reason NOT_FOUND if there is none.
        """
        if id == "":
            raise ValueError("id='': expected the ID or the name of a job")
        return Job(self._transport, self.request("GET", f"/v1/job-names/{quote(str(id), safe='')}")["id"])

    def jobs(
        self,
        *,
        ended: bool = False,
        user: str | None = None,
        tenant: str | None = None,
        name: str | None = None,
        state: str | Sequence[str] | None = None,
        labels: Mapping[str, str] | None = None,
        since: str | datetime | timedelta | None = None,
        until: str | datetime | timedelta | None = None,
        mine: bool = False,
        whole: bool = False,
    ) -> Iterator[dict[str, Any]]:
        """Jobs that run or wait, with `ended` also the others, each as `Job.show` returns it.

        state         one, or any of several: ["FAILED", "TIMED_OUT"]
        labels        all of these. Here, as in `name`, * stands for any text
        since, until  jobs that ended between these times; a timedelta is so long ago. Jobs that have not ended
                      come with them only if `state` names theirs
        mine, whole   only your own; arrays without their tasks
        """
        query = _filters(labels, since, until, user=user, tenant=tenant, name=name, state=state, mine=mine)
        return once(pages(self._transport, "/v1/jobs", "jobs", {**query, "ended": ended, "whole": whole}))

    def remove_files(
        self,
        *,
        user: str | None = None,
        tenant: str | None = None,
        name: str | None = None,
        state: str | Sequence[str] | None = None,
        labels: Mapping[str, str] | None = None,
        since: str | datetime | timedelta | None = None,
        until: str | datetime | timedelta | None = None,
        mine: bool = False,
    ) -> dict[str, list[Any]]:
        """Deletes all files of the finished jobs that match the filters of `jobs`, like `ares rm` with filters.

        It needs at least one, and selects only your own jobs without `user`. Returns the IDs in `removed`, the jobs
        whose files are in use in `kept`, and the nodes that are still `deleting` or `unreachable`.
        """
        query = _filters(labels, since, until, user=user, tenant=tenant, name=name, state=state, mine=mine)
        result: dict[str, list[Any]] = {it: [] for it in ("removed", "kept", "warnings", "deleting", "unreachable")}
        while True:
            page = self._transport.json(Request("DELETE", "/v1/files", query, answers_s=AGENT_ANSWERS_S))
            for key, values in result.items():
                values += [it for it in page[key] if key == "removed" or it not in values]
            if page["next_page"] is None:
                break
            query["page"] = page["next_page"]
        for kept in result["kept"]:
            warnings.warn(f"the files of jobs {kept['jobs']} stay: {kept['detail']}", stacklevel=2)
        warn_of_remainder(result)
        return result

    def deploy(
        self,
        service: str,
        command: Sequence[str | os.PathLike[str]],
        *,
        instances: int | tuple[int, int] = (0, 1),
        concurrency: int | None = None,
        idle_after: str | float | timedelta | None = None,
        keep_warm: str | float | timedelta | None = None,
        recreate: bool = False,
        allow_tenant: str | None = None,
        key: str | None = None,
        **options: Unpack[Options],
    ) -> Service:
        """Creates a service or rolls out its next generation, like `ares service deploy`. It does not wait.

        The command must listen on $PORT, and `ready="/health"` is required. `instances` is a count, or the minimum
        and the maximum. Repeating a `key` within a day starts no further rollout.
        """
        bounds = (instances, instances) if isinstance(instances, int) else instances
        # A range would exclude the maximum.
        if not isinstance(bounds, tuple | list) or len(bounds) != 2:
            raise TypeError(f"instances={instances!r}: expected a count, or a pair such as (0, 4)")
        body: dict[str, Any] = {"instances": {"min": bounds[0], "max": bounds[1]}}
        body |= _options.fields({"concurrency": concurrency, "recreate": recreate, "allow_tenant": allow_tenant})
        for name, duration in (("idle_after", idle_after), ("keep_warm", keep_warm)):
            if duration is not None:
                body[f"{name}_ms"] = _options.duration_ms(duration, name)
        project = self._find_project()
        submission = _submission(command, options, project, self._is_in_job)
        if "upload" in submission:
            submission = Upload(self._transport, submission, project.env_files).send(submission)
        body["job"] = _umask.added(submission)
        if reason := self.request("PUT", service_path(service), body, key=key)["infeasible"]:
            warnings.warn(f"service {service} can't run now: {reason}", CannotRunWarning, stacklevel=2)
        return self.service(service)

    def service(self, name: str) -> Service:
        """The service with this name."""
        return Service(self._transport, name)

    def services(self) -> list[dict[str, Any]]:
        """All services, as `ares service list -o json` prints them."""
        return list(self.request("GET", "/v1/services")["services"])

    def nodes(self) -> Iterator[dict[str, Any]]:
        """The machines with their GPUs, as `ares nodes -o json` prints them."""
        return pages(self._transport, "/v1/nodes", "nodes", {})

    def revision(self) -> int:
        """The number of the cluster's newest change."""
        return int(self.request("GET", "/v1/keys", query={"prefix": "/locks/", "limit": 1})["revision"])

    def events(self, prefix: str = "", *, jobs: range | None = None, after: int | None = None) -> Iterator[Event]:
        """Changes of the keys below `prefix`, from this call on or behind the revision `after`, without end.

        None is missed or repeated, however long the connection is lost. Where the cluster no longer has them, it raises
        `Refused` with the reason COMPACTED. `jobs`: only the keys of the jobs with these ids.
        """
        if jobs is not None and (not jobs or jobs.step != 1):
            raise ValueError(f"jobs={jobs!r}: expected one or more consecutive ids")
        query = {"prefix": prefix, "jobs": f"{jobs[0]}-{jobs[-1]}" if jobs else None}
        changes = self._changes(query, self.revision() if after is None else after)
        return (Event(data["revision"], it["key"], it["value"]) for _, data in changes for it in data["events"])

    def _changes(self, query: Mapping[str, object], after: int) -> Messages:
        return Messages(self._transport, "/v1/events", query, str(after), endless=True)

    def request(
        self,
        method: str,
        path: str,
        body: object = None,
        *,
        query: Mapping[str, object] | None = None,
        key: str | None = None,
    ) -> Any:
        """Any request of /docs that answers with JSON: `request("PUT", "/v1/tenants/lab", {"weight": 2})`."""
        return self._transport.json(Request(method.upper(), path, query or {}, body, key))


def _filters(
    labels: Mapping[str, str] | None,
    since: str | datetime | timedelta | None,
    until: str | datetime | timedelta | None,
    **plain: object,
) -> dict[str, object]:
    label = [f"{key}={value}" for key, value in (labels or {}).items()]
    return {**plain, "label": label, "since": _options.moment(since), "until": _options.moment(until)}


def _submission(
    command: Sequence[str | os.PathLike[str]], options: Mapping[str, Any], project: _project.Project, is_in_job: bool
) -> dict[str, Any]:
    if isinstance(command, str):
        raise TypeError(f'command={command!r}: expected a list of words; for a shell write ["sh", "-c", TEXT]')
    merged = project.apply(options)
    if is_in_job:
        merged = _parent.as_child(merged, options, project)
    submission = _options.fields({**project.export(merged), "command": command})
    scripts = Scripts(submission)
    _sweeps.check_items(submission, scripts)
    needed = _needed_variables.of_command(submission, scripts, exports_none=project.exports_none)
    return _environment.with_exported(submission, needed)
