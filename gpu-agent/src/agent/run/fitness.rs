//! Reports the machine's state to the leader: failing GPUs, and why the machine can take no new work.

use std::time::Duration;

use proto::v1;
use tonic::Code;

use super::Agent;
use crate::agent::caretaker::Disk;
use crate::agent::conditions::Conditions;
use crate::agent::core::Event;
use crate::agent::driver::Driver;
use crate::agent::files::Files;
use crate::agent::health_reports::Unfit;
use crate::agent::launcher::Order;
use crate::agent::neighbours::Neighbours;
use crate::agent::session::with_advice;
use crate::agent::turnover::Turnover;
use crate::agent::{environment, health, remarks};
use crate::discovery::Fault;
use crate::shim::space::Lack;

/// Wait before a failed report is repeated.
const HEALTH_RETRY: Duration = Duration::from_secs(1);

/// Why a healthy GPU gets no new work, from what the agent itself can see.
fn why(
    files: &Files,
    disk: &Disk,
    driver: &Driver,
    neighbours: &Neighbours,
    (conditions, turnover): (&Conditions, &Turnover),
) -> impl Fn(&v1::GpuFacts) -> Option<String> {
    let hangs = files.hangs().map(|what| format!("{}: {what}", health::DISK_HANGS));
    let full = disk.lacks().map(|lack| {
        format!("{}: the disk with the directory of this machine's agent {}", health::DISK_FULL, lack.told())
    });
    let refuses = files.refuses().map(|error| format!("{}: {}", health::READ_ONLY, refused(&error)));
    let upgraded = driver.upgraded().map(|why| format!("{}: {why}", health::DRIVER_UPGRADED));
    let of_all = hangs.or(refuses).or(full).or(upgraded);
    let (neighbours, conditions, turnover) = (neighbours.clone(), conditions.clone(), turnover.clone());
    move |gpu| {
        let used = || neighbours.use_of(&gpu.uuid).map(|why| format!("{}: {why}", health::IN_USE));
        let own = || conditions.why(&gpu.uuid).or_else(|| turnover.why(&gpu.uuid));
        of_all.clone().or_else(used).or_else(own)
    }
}

fn refused(error: &str) -> String {
    // What even root may not do.
    let locked = match error.contains("Operation not permitted") {
        true => ", as where a hardening script ran (lsattr -R shows an a or i there; chattr -R -a -i takes it off)",
        false => "",
    };
    format!("the directory of this machine's agent can't be written: {error}{locked}")
}

impl Agent {
    /// Takes in what is known of the GPUs since the last call: errors of the driver, their condition, and failed tests.
    pub(super) fn take_health(&mut self) {
        self.take_faults();
        let passing = self.passing();
        self.note_health(passing);
        self.report_health();
    }

    /// The same before the first registration, which itself tells of what may pass: told again after it, that could be outdated.
    pub(super) fn take_first_health(&mut self) {
        self.take_faults();
        let passing = self.passing();
        health::remember(&mut self.facts.gpus, &passing);
    }

    fn take_faults(&mut self) {
        let loads = self.conditions.loads();
        loads.iter().for_each(|(gpu, load)| self.core.see_load(gpu, *load));
        self.meter.see(self.core.at_work(), &loads);
        let heard = self.backend.drain_health();
        heard
            .iter()
            .filter(|event| health::fact(event).is_some())
            .for_each(|event| self.conditions.heard(&event.gpu_uuid));
        for event in heard.into_iter().chain(self.conditions.faults()) {
            tracing::warn!(gpu = %event.gpu_uuid, what = ?event.what, meaning = event.judgement.meaning, "GPU");
            if matches!(event.what, Fault::Lost) {
                // CUDA may renumber the GPUs behind the lost one.
                self.in_order.lock().unwrap_or_else(|poisoned| poisoned.into_inner()).clear();
            }
            self.note_health(health::fact(&event).into_iter().collect());
        }
        let failed = self.turnover.faults();
        let failed: Vec<v1::GpuHealthFact> =
            failed.iter().filter_map(|(gpu, why)| health::failed(&self.facts.gpus, gpu, why)).collect();
        self.note_health(failed);
    }

    /// What has changed of the reasons for which healthy GPUs get no new work.
    fn passing(&self) -> Vec<v1::GpuHealthFact> {
        let own = (&self.conditions, &self.turnover);
        let why = why(&self.files, &self.disk, &self.driver, &self.neighbours, own);
        health::of_machine(&self.facts.gpus, why)
    }

    fn note_health(&mut self, facts: Vec<v1::GpuHealthFact>) {
        // What an agent finds when it starts is older than the jobs that run.
        let is_new = self.core.epoch() > 0;
        for fact in facts.iter().filter(|fact| fact.end_lease && is_new) {
            self.core.excuse(&fact.gpu_uuid);
        }
        health::remember(&mut self.facts.gpus, &facts);
        self.health.add(facts);
    }

    /// Tells the cluster and later jobs that the machine has another address.
    pub(super) fn follow_address(&mut self) {
        let Some(ip) = self.core.may_move().then(|| self.home.moved(&self.options)).flatten() else { return };
        let (host, port) =
            (ip.to_string(), self.facts.address.rsplit_once(':').and_then(|(_, port)| port.parse().ok()));
        tracing::warn!(from = self.facts.host, to = host, "this machine has another address: the cluster is told");
        self.facts.address = environment::join(&host, port.unwrap_or_default());
        self.facts.host.clone_from(&host);
        let _ = self.orders.send(Order::Move(host));
        let _ = self.senders.events.send(Event::Moved);
    }

    fn unfit(&mut self) -> Unfit {
        if let Some(no_jobs) = &self.no_jobs {
            return Some((no_jobs.word, no_jobs.why.clone()));
        }
        if let Some(why) = self.access.closed() {
            return Some((health::DIR_CLOSED, format!("{why}; it comes back by itself then")));
        }
        if let Some(what) = self.files.hangs() {
            return Some((health::DISK_HANGS, format!("{what}; it comes back by itself once that answers")));
        }
        if let Some(error) = self.files.refuses() {
            return Some((health::READ_ONLY, format!("{}; it comes back by itself once it can", refused(&error))));
        }
        if let Some(lack) = self.disk.lacks() {
            let then = match (lack, self.disk.holder()) {
                (Lack::Inodes, _) => "files there are deleted".to_owned(),
                (Lack::Room, holder) if holder.is_empty() => "there is room".to_owned(),
                (Lack::Room, holder) => format!("there is room: {holder}"),
            };
            let disk = "the disk with the directory of its agent";
            return Some((health::DISK_FULL, format!("{disk} {}, and jobs start once {then}", lack.told())));
        }
        if let Some(why) = self.namespaces.refused() {
            return Some(("NO_NAMESPACES", format!("{why}; the machine comes back by itself once that is mended")));
        }
        if let Some(why) = self.turnover.refusal() {
            return Some((health::CHECK_FAILED, why));
        }
        self.home.is_gone().then(|| ("ADDRESS_GONE", self.home.told().to_owned()))
    }

    /// Remarks for operators on a machine that still takes work.
    pub(super) fn remark(&self) -> String {
        let leader = self.session.as_ref().and_then(|session| session.leader.as_ref());
        let hidden = leader.and_then(|leader| remarks::unreachable(&self.options, leader));
        let undying = self.undying.told(|token| self.core.job_of(token));
        let (lacks, unreached) = (self.needs.told(), self.unreached.told());
        let told = [undying, self.accounts.told(), lacks, unreached, self.clock.told(), self.driver.told(), hidden];
        told.into_iter().flatten().collect::<Vec<_>>().join("; ")
    }

    /// Reports what has changed of the GPUs, and of whether the machine can take new work. Nothing goes out beside a registration: that
    /// carries the GPUs' state from its own beginning, and could take effect after a newer report.
    pub(super) fn report_health(&mut self) {
        let (node_id, epoch) = (self.core.node_id(), self.core.epoch());
        if epoch == 0 {
            return self.health.end_no_lease();
        }
        let unfit = self.unfit();
        if unfit != self.unfit_logged {
            unfit.iter().for_each(|(word, why)| tracing::error!(word, "this machine gets no new work: {why}"));
            self.unfit_logged.clone_from(&unfit);
        }
        let Some(facts) = self.core.serves().then(|| self.health.next(epoch, &unfit)).flatten() else { return };
        let unfit = unfit.map_or("OK".to_owned(), |(word, why)| format!("{word}: {why}"));
        let (client, ended, troubles) = (self.client.clone(), self.senders.health.clone(), self.troubles.clone());
        tokio::spawn(async move {
            let is_heard = match client.report_health(v1::ReportHealthRequest { node_id, epoch, facts, unfit }).await {
                Ok(_) => true,
                // Other refusals pass, such as that of a leader whose disk is full.
                Err(proto::Error::Refused {
                    reason, message, code: Code::NotFound | Code::InvalidArgument, ..
                }) => {
                    tracing::warn!(reason, message, "the state of GPUs was refused");
                    true
                }
                Err(error) => {
                    if troubles.is_news(&format!("health: {error}")) {
                        tracing::warn!(error = with_advice(&error), "the state of GPUs was not reported");
                    }
                    tokio::time::sleep(HEALTH_RETRY).await;
                    false
                }
            };
            let _ = ended.send(is_heard);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_that_even_root_may_not_change_are_told_as_such() {
        assert!(refused("Operation not permitted (os error 1)").contains("chattr -R -a -i"));
        assert!(refused("Read-only file system (os error 30)").ends_with("(os error 30)"));
    }
}
