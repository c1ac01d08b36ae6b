//! Reports the node's state to the leader: failing GPUs, and why the node can take no new work.

use std::time::Duration;

use proto::v1;
use tonic::Code;

use super::Agent;
use crate::agent::core::Event;
use crate::agent::data_dir::disk_gc::DiskStatus;
use crate::agent::data_dir::io_watchdog::IoWatchdog;
use crate::agent::health::driver_upgrade::DriverMonitor;
use crate::agent::health::gpu_monitor::GpuMonitor;
use crate::agent::health::other_agents::OtherAgents;
use crate::agent::health::prolog_epilog::PrologEpilog;
use crate::agent::health::report_queue::{TransientState, UnfitReason};
use crate::agent::health::{facts, gpu_shares, warnings};
use crate::agent::launch::launcher::LauncherRequest;
use crate::agent::leader_client::session::with_advice;
use crate::clock::boot_ms;
use crate::discovery::{Fault, xid};
use crate::job::environment;
use crate::sys::disk_space::Shortage;

/// Wait before a failed report is repeated.
const HEALTH_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Why a healthy GPU gets no new work, from what the agent itself can see.
fn why(
    files: &IoWatchdog,
    disk: &DiskStatus,
    driver: &DriverMonitor,
    neighbours: &OtherAgents,
    (conditions, turnover): (&GpuMonitor, &PrologEpilog),
) -> impl Fn(&v1::GpuFacts) -> Option<String> {
    let hangs = files.hung_operation().map(|what| format!("{}: {what}", facts::DISK_HANGS));
    let full = disk.shortage().map(|lack| {
        format!("{}: the disk with the directory of this machine's agent {}", facts::DISK_FULL, lack.description())
    });
    let refuses = files.write_error().map(|error| format!("{}: {}", facts::READ_ONLY, refused(&error)));
    let upgraded = driver.upgraded().map(|why| format!("{}: {why}", facts::DRIVER_UPGRADED));
    let of_all = hangs.or(refuses).or(full).or(upgraded);
    let (neighbours, conditions, turnover) = (neighbours.clone(), conditions.clone(), turnover.clone());
    move |gpu| {
        let used = || neighbours.use_of(&gpu.uuid).map(|why| format!("{}: {why}", facts::IN_USE));
        let own = || conditions.unavailable_reason(&gpu.uuid).or_else(|| turnover.unavailable_reason(&gpu.uuid));
        of_all.clone().or_else(used).or_else(own)
    }
}

fn refused(error: &str) -> String {
    format!("the agent's directory on this node is not writable: {error}")
}

impl Agent {
    /// Collects driver errors, polled conditions and failed GPU tests since the last call.
    pub(super) fn take_health(&mut self) {
        self.take_faults();
        let passing = self.passing();
        self.note_health(passing);
        self.report_health();
    }

    /// Collects health before the first registration, which carries the transient conditions itself; a later report of
    /// them could be stale.
    pub(super) fn take_first_health(&mut self) {
        self.take_faults();
        let passing = self.passing();
        facts::remember(&mut self.facts.gpus, &passing);
    }

    fn take_faults(&mut self) {
        self.shares.send_replace(self.core.shares());
        let loads = self.conditions.take_loads();
        loads.iter().for_each(|(gpu, load)| self.core.record_load(gpu, *load));
        self.meter.observe(self.core.running_attempts(), &loads);
        self.meter.history.record(self.core.running_attempts(), &self.facts.gpus, &loads);
        self.meter.observe_power(|gpu| self.conditions.power_mw(gpu));
        let heard = self.backend.drain_health();
        // After an XID that leaves the GPU in service, the poll must still act on its counter.
        for fact in heard.iter().filter_map(facts::from_event) {
            if fact.health != "OK" && xid::is_memory_error(fact.xid) {
                self.conditions.record_driver_error(&fact.gpu_uuid);
            }
        }
        for event in heard.into_iter().chain(self.conditions.take_faults()) {
            tracing::warn!(gpu = %event.gpu_uuid, what = ?event.what, meaning = event.judgement.meaning, "GPU health event");
            if matches!(event.what, Fault::Lost) {
                // CUDA may renumber the GPUs behind the lost one.
                self.in_order.lock().unwrap_or_else(|poisoned| poisoned.into_inner()).clear();
            }
            self.note_health(facts::from_event(&event).into_iter().collect());
        }
        let failed = self.turnover.take_faults();
        let failed: Vec<v1::GpuHealthFact> =
            failed.iter().filter_map(|(gpu, why)| facts::from_failed_test(&self.facts.gpus, gpu, why)).collect();
        self.note_health(failed);
        self.observe_conditions();
    }

    /// Changes in the transient conditions that keep new work off healthy GPUs.
    fn passing(&mut self) -> Vec<v1::GpuHealthFact> {
        let own = (&self.conditions, &self.turnover);
        let why = why(&self.files, &self.disk, &self.driver, &self.neighbours, own);
        self.health.passing.troubles = facts::transient_conditions(&self.facts.gpus, why);
        let troubles = &self.health.passing.troubles;
        let of = |gpu: &v1::GpuFacts| troubles.iter().find(|trouble| trouble.gpu_uuid == gpu.uuid);
        facts::from_node_state(&self.facts.gpus, |gpu| of(gpu).map(|trouble| trouble.reason.clone()))
    }

    fn note_health(&mut self, mut facts: Vec<v1::GpuHealthFact>) {
        // The leader would apply a fact about an unregistered GPU to whichever has its slot.
        facts.retain(|fact| self.facts.gpus.iter().any(|gpu| gpu.uuid == fact.gpu_uuid));
        facts::remember(&mut self.facts.gpus, &facts);
        if self.core.epoch() == 0 {
            // Faults found at startup predate the running jobs, but no job survives the loss of its GPU. Those from
            // counters may also predate an operator's decision, so only the registration reports them.
            facts.retain(|fact| !fact.end_lease || fact.xid != 0 || fact.health == "GONE");
            facts.iter_mut().for_each(|fact| fact.end_lease &= fact.health == "GONE");
        }
        for fault in facts.iter().filter(|fact| fact.end_lease || fact.health == "QUARANTINED") {
            self.core.observe(v1::Finding::Gpu, Some(&fault.gpu_uuid), boot_ms());
        }
        self.health.add(facts);
    }

    /// Takes over the faults that the agent before this one could not report.
    pub(super) fn load_unreported_faults(&mut self, mut faults: Vec<v1::GpuHealthFact>) {
        self.persisted_faults.clone_from(&faults);
        // Another GPU may have the slot of one that has vanished.
        faults.retain(|fault| self.facts.gpus.iter().any(|gpu| gpu.uuid == fault.gpu_uuid));
        for back in faults.iter_mut().filter(|fault| fault.health == "GONE") {
            "QUARANTINED".clone_into(&mut back.health);
        }
        facts::remember(&mut self.facts.gpus, &faults);
        self.health.add(faults);
    }

    /// The report under way has ended; `None` = it must be repeated.
    pub(super) fn health_reported(&mut self, reply: Option<v1::ReportHealthReply>) {
        self.health.ended(reply.is_some());
        if reply.is_none() && !self.persisted_faults.is_empty() {
            // Persist the faults again, in case the last write failed.
            let _ = self.orders.send(LauncherRequest::UnreportedFaults(self.persisted_faults.clone()));
        }
        let without_fault = reply.unwrap_or_default().without_fault;
        self.unisolated.accept(&without_fault, &self.lane.handle);
        let has_new_fault = |gpu: &String| self.health.unreported_faults().any(|fault| fault.gpu_uuid == *gpu);
        facts::forget(&mut self.facts.gpus, |gpu| without_fault.contains(gpu) && !has_new_fault(gpu));
        self.take_health();
    }

    /// Tells the cluster and later jobs that the node has another address.
    pub(super) fn follow_address(&mut self) {
        let Some(ip) = self.core.may_change_address().then(|| self.home.moved(&self.options)).flatten() else { return };
        let (host, port) =
            (ip.to_string(), self.facts.address.rsplit_once(':').and_then(|(_, port)| port.parse().ok()));
        tracing::warn!(from = self.facts.host, to = host, "this node's address has changed: notifying the cluster");
        self.facts.address = environment::join(&host, port.unwrap_or_default());
        self.facts.host.clone_from(&host);
        let _ = self.orders.send(LauncherRequest::Move(host));
        let _ = self.senders.events.send(Event::Moved);
    }

    fn unfit(&mut self) -> UnfitReason {
        if self.shutdown.is_some() {
            // Released replicas ignore reasons that they do not know.
            return Some((facts::CHECK_FAILED, "the node is shutting down".to_owned()));
        }
        if let Some(no_jobs) = &self.no_jobs {
            return Some((no_jobs.word, no_jobs.why.clone()));
        }
        if let Some(why) = self.access.denial_reason() {
            return Some((facts::DIR_CLOSED, format!("{why}; the node then comes back by itself")));
        }
        if let Some(what) = self.files.hung_operation() {
            return Some((facts::DISK_HANGS, format!("{what}; the node comes back by itself once it responds")));
        }
        if let Some(error) = self.files.write_error() {
            return Some((
                facts::READ_ONLY,
                format!("{}; the node comes back by itself once it is writable", refused(&error)),
            ));
        }
        if let Some(lack) = self.disk.shortage() {
            let holder = self.disk.holder();
            let then = if lack == Shortage::Inodes { "files there are deleted" } else { "there is room" };
            let then = if holder.is_empty() { then.to_owned() } else { format!("{then}: {holder}") };
            let disk = "the disk with the directory of its agent";
            return Some((facts::DISK_FULL, format!("{disk} {}, and jobs start once {then}", lack.description())));
        }
        if let Some((word, why)) = self.launch_check.failure() {
            return Some((word, format!("{why}; the node comes back by itself once that is fixed")));
        }
        if let Some(why) = self.turnover.refusal() {
            return Some((facts::CHECK_FAILED, why));
        }
        self.home.is_gone().then(|| ("ADDRESS_GONE", self.home.lost_address_message().to_owned()))
    }

    /// Warnings for operators about a node that still takes jobs.
    pub(super) fn remark(&self) -> String {
        let leader = self.session.as_ref().and_then(|session| session.stream.as_ref()?.leader.as_ref());
        let hidden = leader.and_then(|leader| warnings::unreachable(&self.options, leader));
        let undying = self.undying.warning(|token| self.core.job_of(token));
        let (lacks, unreached) = (self.needs.warning(), self.unreached.warning());
        let warnings =
            [undying, self.accounts.warning(), lacks, unreached, self.clock.warning(), self.driver.warning(), hidden];
        let shares = gpu_shares::warning(&*self.backend, &self.shares.borrow());
        warnings.into_iter().flatten().chain(self.containers.warning()).chain(shares).collect::<Vec<_>>().join("; ")
    }

    /// Reports what has changed of the GPUs, and of whether the node can take new work. Nothing goes out beside a registration: that
    /// carries the GPUs' state from its own beginning, and could take effect after a newer report.
    pub(super) fn report_health(&mut self) {
        if !self.health.unreported_faults().eq(&self.persisted_faults) {
            self.persisted_faults = self.health.unreported_faults().cloned().collect();
            let _ = self.orders.send(LauncherRequest::UnreportedFaults(self.persisted_faults.clone()));
        }
        let (node_id, epoch) = (self.core.node_id(), self.core.epoch());
        if epoch == 0 {
            return;
        }
        let unfit = self.unfit();
        if let Some((word, why)) = unfit.as_ref().filter(|_| unfit != self.health.passing.unfit) {
            tracing::error!(word, "this node is not accepting new jobs: {why}");
        }
        self.health.passing.unfit = unfit;
        self.health.awaits_release = self.unisolated.awaits_operator();
        let Some(facts) = self.core.serves().then(|| self.health.next(epoch, boot_ms())).flatten() else { return };
        let TransientState { unfit, troubles: gpus } = self.health.passing.clone();
        let unfit = unfit.map_or("OK".to_owned(), |(word, why)| format!("{word}: {why}"));
        let troubles = Some(v1::GpuTroubles { gpus });
        let disk_filler = self.disk.filler().unwrap_or(0);
        let report = v1::ReportHealthRequest { node_id, epoch, facts, unfit, troubles, disk_filler };
        let (client, ended, troubles) = (self.client.clone(), self.senders.health.clone(), self.troubles.clone());
        tokio::spawn(async move {
            let reply = match client.report_health(report).await {
                Ok(reply) => Some(reply),
                // Other rejections are transient, such as that of a leader with a full disk.
                Err(proto::Error::Refused {
                    reason, message, code: Code::NotFound | Code::InvalidArgument, ..
                }) => {
                    tracing::warn!(reason, message, "the leader rejected a GPU health report");
                    Some(v1::ReportHealthReply::default())
                }
                Err(error) => {
                    if troubles.should_log(&format!("health: {error}")) {
                        tracing::warn!(error = with_advice(&error), "failed to report GPU health");
                    }
                    tokio::time::sleep(HEALTH_RETRY_DELAY).await;
                    None
                }
            };
            let _ = ended.send(reply);
        });
    }
}

#[cfg(test)]
mod tests {
    use crate::agent::data_dir::io_watchdog::describe_write_error;

    fn describe(errno: i32) -> String {
        describe_write_error(&std::io::Error::from_raw_os_error(errno))
    }

    #[test]
    fn a_permission_error_suggests_clearing_immutable_attributes() {
        assert!(describe(nix::libc::EPERM).contains("chattr -R -a -i"));
        assert!(describe(nix::libc::EROFS).ends_with("(os error 30)"));
    }
}
