"""Generated from `JobRequest` by `ARES_BLESS=1 cargo test -p api-model python`. Do not edit."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TypedDict


class Fields(TypedDict, total=False):
    """The fields of a submission that are passed as plain JSON."""

    anywhere: bool
    array_limit: int
    auto_rank_variables: bool
    checkpoint_signal: int
    clusters: Sequence[str]
    constraint: str
    cores_per_rank: int
    data_mib: Mapping[str, int]
    devices: Mapping[str, int]
    env: Mapping[str, str]
    exclude: Sequence[str]
    exported: Sequence[str]
    git_commit: str
    gpu_ids: str
    gpu_mem_mib: int
    gpu_share: float
    gpu_types: Sequence[str]
    gpus_per_node: int
    gpus_per_rank: int
    hold: bool
    image: str
    items: Sequence[object]
    kill_grace_ms: int
    labels: Mapping[str, str]
    lease_ttl_ms: int
    limit_ms: int
    mail_types: Sequence[str]
    mail_user: str
    max_price: float
    mem_mib_per_rank: int
    min_bandwidth_mbps: int
    min_gpu_mem_mib: int
    mix_types: bool
    mounts: Sequence[Mapping[str, bool | str]]
    name: str
    nice: int
    no_requeue: bool
    nodelist: Sequence[str]
    nodes: int
    parent: Mapping[str, int | str]
    partitions: Sequence[str]
    priority: int
    priority_class: str
    rank_variables: bool
    ranks_per_node: int
    ready: str
    region: str
    reservation: str
    retries: int
    retry_initial_ms: int
    retry_max_ms: int
    retry_on: Sequence[int]
    return_after_ms: int
    script: str
    signal_scope: str
    stall_file: str
    stall_pattern: str
    stall_startup_ms: int
    stall_timeout_ms: int
    tenant: str
    topology: str
    upload_directory: str
    wait_for_nodes: bool
    warning: Mapping[str, bool | int]
    workdir: str
