"""Rewords a replica's advice, which is written for users of HTTP."""

from __future__ import annotations

import re

REWORDINGS = {
    "GET /v1/jobs/ID/tasks/INDEX returns a task's ID": "job.task(INDEX) returns one",
    "POST /v1/jobs/ID/resubmit": "job.resubmit()",
    "GET /v1/jobs/ID/files": "job.files()",
    "GET /v1/jobs/ID/why": "job.why()",
    "GET /v1/jobs/ID ": "job.show() ",
    "GET /v1/jobs?ended=true": "cluster.jobs(ended=True)",
    "GET /v1/nodes": "cluster.nodes()",
    "GET /v1/services": "cluster.services()",
    "GET /v1/tenants, or create one with PUT /v1/tenants/NAME": "ares tenant list",
    "GET /v1/priorities": "ares priority list",
    "GET /v1/reservations": "ares reservation list",
    "GET the resource's": "check its",
    "logs?follow=true": "job.logs(follow=True)",
    "allow_stale=true": "allow_stale=True",
    "the Ares-User header": "Cluster(user=...)",
    "Idempotency-Key": "key",
}


def reword_advice(advice: str | None) -> str | None:
    """None if it would still name a route."""
    if advice is None:
        return None
    for http, python in REWORDINGS.items():
        advice = advice.replace(http, python)
    return None if "/v1/" in advice else advice


def reword_detail(detail: str) -> str:
    return re.sub(r"/v1/jobs/\d+/files lists", "job.files() lists", detail)
