//! Describes how a command changed a node, by comparing its record before and after. So no command can forget to.

use std::collections::BTreeSet;

use crate::auth::rbac::abbreviate_names;
use crate::id::*;
use crate::record::{Gpu, GpuHealth, Node, NodeAdmin};
use crate::state::State;

/// The memory that a kernel leaves to programs differs a little between boots.
const MEMORY_TOLERANCE_PERCENT: u64 = 1;

/// What one command did to one node.
#[derive(Default)]
pub(super) struct NodeDiff {
    pub clauses: Vec<String>,
    /// The jobs that it hit.
    pub jobs: BTreeSet<JobId>,
    /// Nothing but the health of GPUs has changed.
    pub is_gpu_health: bool,
}

/// `jobs_before`: the node's jobs before a registration, which ends their attempts if the node has rebooted.
pub(super) fn compare(state: &State, id: NodeId, old: &Node, new: &Node, jobs_before: &[JobId]) -> NodeDiff {
    // Exhaustive, so that a new field is either described or left out on purpose.
    let Node {
        machine_id,
        boot_id,
        history,
        admin,
        version,
        driver,
        host,
        kill,
        // Described by `hardware` and `gpu_health`.
        gpus: _,
        missing_gpus: _,
        withheld: _,
        withheld_causes: _,
        class: _,
        cores_by_numa: _,
        mem_mib: _,
        has_unified_memory: _,
        devices: _,
        linked: _,
        // The agent's configuration, and what changes with every restart.
        name: _,
        address: _,
        epoch: _,
        registered_clock_ms: _,
        simulated: _,
        labels: _,
        key: _,
        enforced: _,
        // The cluster's own bookkeeping. Fencing writes its own records.
        launch_fails: _,
        lacks: _,
        probation: _,
        fence_status: _,
        fence_failed_wall_ms: _,
        last_outage: _,
    } = new;
    let mut diff = NodeDiff::default();
    match (old.history.is_silent, history.is_silent) {
        (false, true) => diff.add_with_jobs("stopped responding", state.jobs_on(id)),
        (true, false) => diff.clauses.push("responds again".to_owned()),
        _ => {}
    }
    if old.machine_id != *machine_id {
        diff.clauses.push("another machine took its name".to_owned());
    } else if old.boot_id != *boot_id {
        diff.add_with_jobs("rebooted", jobs_before.iter().copied());
    }
    diff.add_service(state, id, &old.admin, admin);
    diff.add_if_changed("agent", &old.version, version);
    if !old.driver.is_empty() {
        diff.add_if_changed("driver", &old.driver, driver);
    }
    diff.add_if_changed("host", &old.host, host);
    diff.add_if_changed("containment", old.kill.name(), kill.name());
    diff.add_hardware(old, new);
    diff.is_gpu_health = diff.clauses.is_empty();
    diff.add_gpu_health(state, id, old, new);
    diff
}

impl NodeDiff {
    pub(super) fn add_with_jobs(&mut self, clause: &str, jobs: impl Iterator<Item = JobId>) {
        self.clauses.push(clause.to_owned());
        self.jobs.extend(jobs);
    }

    fn add_if_changed(&mut self, what: &str, old: &str, new: &str) {
        if old != new {
            self.clauses.push(format!("{what} {old} -> {new}"));
        }
    }

    fn add_service(&mut self, state: &State, id: NodeId, old: &NodeAdmin, new: &NodeAdmin) {
        let is_evicting = |admin: &NodeAdmin| matches!(admin, NodeAdmin::Out { evict_ms: Some(_), .. });
        if service_cause(old) != service_cause(new) {
            let out = new.reason().map(|reason| format!("out of service (\"{reason}\")"));
            self.clauses.push(out.unwrap_or_else(|| "back in service".to_owned()));
        } else if is_evicting(old) && !is_evicting(new) && state.jobs_on(id).next().is_some() {
            self.add_with_jobs("the drain requeues its jobs", state.jobs_on(id));
        }
    }

    fn add_hardware(&mut self, old: &Node, new: &Node) {
        let (before, after) = (installed_gpus(old), installed_gpus(new));
        let missing = |node: &Node| -> BTreeSet<String> { node.missing_gpus.iter().map(|gpu| gpu.name()).collect() };
        let (missing_before, missing_after) = (missing(old), missing(new));
        let (removed, added) = (&before - &after, &after - &before);
        for (what, names) in [
            ("missing", &missing_after - &missing_before),
            ("removed", &removed - &missing_after),
            ("found again", &added & &missing_before),
            ("added", &added - &missing_before),
        ] {
            if !names.is_empty() {
                self.clauses.push(format!("{what}: {}", abbreviate_names(names.iter().map(String::as_str))));
            }
        }
        if before == after && old.gpus.len() == new.gpus.len() && old.class != new.class || old.linked != new.linked {
            self.clauses.push("the links of its GPUs, network cards or devices changed".to_owned());
        }
        let cores = |node: &Node| node.cores_by_numa.iter().map(|cores| u64::from(*cores)).sum::<u64>().to_string();
        self.add_if_changed("cores", &cores(old), &cores(new));
        if old.mem_mib.abs_diff(new.mem_mib) > old.mem_mib / 100 * MEMORY_TOLERANCE_PERCENT {
            self.clauses.push(format!("memory {} -> {} MiB", old.mem_mib, new.mem_mib));
        }
        let kinds: BTreeSet<&str> = old.devices.iter().chain(new.devices.iter()).map(|(kind, _)| kind).collect();
        for kind in kinds {
            self.add_if_changed(kind, &old.devices.count(kind).to_string(), &new.devices.count(kind).to_string());
        }
    }

    /// GPUs with the same new health share a clause. A new reason alone is no change: it may hold a temperature.
    fn add_gpu_health(&mut self, state: &State, id: NodeId, old: &Node, new: &Node) {
        let mut changes: Vec<(String, Vec<String>)> = Vec::new();
        for (slot, gpu) in (0..=u8::MAX).zip(&new.gpus).filter(|(_, gpu)| !gpu.has_left()) {
            let before = old.gpus.iter().find(|known| known.uuid == gpu.uuid && !known.has_left());
            let (health, xid) = before.map_or((GpuHealth::Ok, 0), |known| (known.health, known.xid));
            if gpu.health == health && (gpu.xid == 0 || gpu.xid == xid) {
                continue;
            }
            if gpu.health != GpuHealth::Ok {
                self.jobs.extend(state.gpu_holders(id, slot).filter_map(|(token, _)| state.job_of_lease(token)));
            }
            let text = health_text(gpu);
            match changes.iter_mut().find(|(known, _)| *known == text) {
                Some((_, slots)) => slots.push(slot.to_string()),
                None => changes.push((text, vec![slot.to_string()])),
            }
        }
        self.clauses.extend(changes.into_iter().map(|(text, slots)| format!("GPU {} {text}", slots.join(", "))));
    }
}

/// Why a node is out of service. Of an agent's reason only the code counts: its text may change at every check.
#[derive(PartialEq, Eq)]
pub(super) enum ServiceCause<'a> {
    Unfit { code: &'a str },
    Other { reason: &'a str },
}

pub(super) fn service_cause(admin: &NodeAdmin) -> Option<ServiceCause<'_>> {
    let reason = admin.reason()?;
    Some(match admin.unfit_code() {
        Some(code) => ServiceCause::Unfit { code },
        None => ServiceCause::Other { reason },
    })
}

fn installed_gpus(node: &Node) -> BTreeSet<String> {
    node.gpus.iter().filter(|gpu| !gpu.has_left()).map(Gpu::name).collect()
}

fn health_text(gpu: &Gpu) -> String {
    match gpu.health {
        GpuHealth::Ok => "is sound again".to_owned(),
        health => format!("is {} (\"{}\")", health.name(), gpu.reason),
    }
}

impl State {
    pub(super) fn jobs_on(&self, node: NodeId) -> impl Iterator<Item = JobId> {
        let tokens = self.allocs.get(&node).into_iter().flat_map(|alloc| &alloc.leases);
        tokens.filter_map(|token| self.job_of_lease(*token))
    }

    pub(super) fn job_of_lease(&self, token: Token) -> Option<JobId> {
        Some(self.leases.get(&token)?.value.task.job)
    }
}
