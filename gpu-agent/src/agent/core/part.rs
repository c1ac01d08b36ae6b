//! One attempt's part on this node, and its pending reports to the leader. Pure.
//!
//! Reports are derived from the state, not queued, so an unacknowledged report is regenerated.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use proto::v1;

use super::inspection::{Inspection, Probe};
use super::readiness::ServerMonitor;
use crate::agent::data_dir::fence::GpuShare;
use crate::discovery::telemetry::Load;
use crate::ipc::record::{Cause, Exit, Failure, Outcome, Pid};
use crate::preflight::requirements::UnmetRequirement;

/// The cause of an end after a fault of one of the part's GPUs.
const GPU_FAULT: &str = "GPU_FAULT";
pub(super) const SIGKILL: u8 = 9;

const HUNG: &str = "access to the job's directory or command hangs: check its file system";
/// Longest explanation of a failed launch, in characters.
const MAX_FAILURE_CHARS: usize = 500;

/// The file system and environment that a container provides to its ranks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContainerRoot {
    /// The process that holds its file system.
    pub holder: Pid,
    /// Variables of the image.
    pub env: BTreeMap<String, String>,
}

/// Progress in preparing an attempt's upload and container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Container {
    /// Its upload or its image is not here yet.
    Fetching,
    Made(ContainerRoot),
    /// Its upload is unpacked, and it has no image.
    Unneeded,
    Failed(Failure),
}

/// The state of one rank's process, from its shim and its records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum RankState {
    /// Its upload is being unpacked, or its container made.
    Preparing,
    /// The shim is being started.
    Launching,
    /// Waiting at the barrier, or about to execute its command.
    Waiting,
    /// The start has failed: the rank's directory or command did not answer in time. The rank is killed, but may live
    /// for as long as it hangs in the kernel.
    Hung,
    Started,
    Ended(Outcome),
    /// There is neither a shim nor an exit record, and all processes are known to be gone.
    Vanished,
}

impl RankState {
    pub fn is_alive(&self) -> bool {
        matches!(
            self,
            RankState::Preparing | RankState::Launching | RankState::Waiting | RankState::Hung | RankState::Started
        )
    }

    /// Applies a state update, which may arrive late: an ended rank never restarts, and a failed start stays failed.
    pub fn advance(&mut self, news: RankState) {
        match (&*self, news) {
            (known, _) if !known.is_alive() => {}
            (RankState::Hung, RankState::Ended(_)) => {
                *self = RankState::Ended(Outcome::LaunchFailed { node_fault: false, in_vain: false, why: HUNG.into() });
            }
            (RankState::Hung, RankState::Launching | RankState::Waiting | RankState::Started) => {}
            (RankState::Started, RankState::Launching | RankState::Waiting) => {}
            (_, news) => *self = news,
        }
    }

    /// Clears the exit time, which was measured by another boot's clock.
    pub fn undated(mut self) -> Self {
        if let RankState::Ended(Outcome::Exited { at, .. }) = &mut self {
            *at = 0;
        }
        self
    }

    /// The start time according to the exit record, if known.
    pub fn started_at(&self) -> Option<u64> {
        match self {
            RankState::Ended(Outcome::Exited { at: at @ 1.., used, .. }) => Some(at.saturating_sub(used.run_ms)),
            _ => None,
        }
    }

    /// How the rank ended, why, and when (0 = not known).
    fn exit(&self) -> Option<(Exit, &'static str, u64)> {
        match self {
            RankState::Ended(Outcome::Exited { exit, cause, at, .. }) => Some((*exit, cause.as_str(), *at)),
            _ => None,
        }
    }
}

/// How long an array task's start report waits for the exit report, so that one Raft entry covers both. The
/// report says how long ago the task started, so its recorded times do not change.
const START_REPORT_DELAY_MS: u64 = 250;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Acknowledged {
    fetching: bool,
    prepared: bool,
    started: bool,
    failed: bool,
    exits: BTreeSet<u32>,
    over: bool,
}

/// The content of a report, and the key by which its answer is remembered.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReportKind {
    Fetching,
    Server { serial: u64 },
    Prepared { port: u32 },
    Started { port: u32 },
    Exited { ranks: Vec<u32>, released: bool },
    Released,
    LaunchFailed { node_fault: bool, is_permanent: bool, why: String },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Part {
    pub job_id: u64,
    pub first_rank: u32,
    pub gpus: Vec<String>,
    pub share: Option<GpuShare>,
    /// What the processes of a share used of its GPU in the last sample.
    pub share_used_mib: u64,
    /// The GPU memory for which it was killed, more than its share; 0 = it was not.
    overrun_mib: u64,
    /// Devices other than GPUs, as in the lease.
    pub devices: HashMap<String, u64>,
    pub ttl_ms: u64,
    pub grace_ms: u64,
    /// The time limit that the shims enforce, 0 = none; `None` = not known since the agent's restart.
    pub limit_ms: Option<u64>,
    /// The leader's last message that was passed to a shim.
    pub notice: String,
    /// By local rank.
    pub ranks: Vec<RankState>,
    /// MASTER_PORT chosen here; 0 = none.
    pub port: u32,
    /// The barrier is open; for a part of one node it is open from the start.
    pub open: bool,
    /// A stop was passed on to the shims.
    pub stopping: bool,
    /// That stop was a SIGKILL.
    pub killed: bool,
    /// The grace period of that stop.
    pub stop_grace_ms: u64,
    pub inspection: Inspection,
    /// Set on rank 0's node for a job with `--ready`.
    pub server: Option<ServerMonitor>,
    /// Set once the container has been created.
    pub root: Option<ContainerRoot>,
    /// Its upload and its container are ready.
    pub is_prepared: bool,
    /// Why it can't reach the node of rank 0.
    pub apart: Option<String>,
    /// The prerequisite that this node lacks; may be empty.
    lacks: Option<String>,
    /// The image of its container is not here yet.
    fetches: bool,
    /// It is a task of an array.
    is_task: bool,
    /// When the last rank started, in ms of CLOCK_BOOTTIME; 0 = not yet, or not known.
    started_at: u64,
    /// How the part has used each of its GPUs since this agent started.
    on_gpus: Vec<v1::GpuConsumption>,
    acked: Acknowledged,
}

impl Part {
    pub fn new(lease: &v1::DesiredLease, rank: RankState) -> Self {
        Self {
            job_id: lease.job_id,
            first_rank: lease.first_rank,
            gpus: lease.gpu_uuids.clone(),
            share: GpuShare::from_lease(lease),
            share_used_mib: 0,
            overrun_mib: 0,
            devices: lease.devices.clone(),
            ttl_ms: lease.ttl_ms,
            grace_ms: super::lease::grace_ms(lease),
            limit_ms: Some(lease.limit_ms),
            notice: String::new(),
            ranks: vec![rank; lease.ranks as usize],
            port: 0,
            open: false,
            stopping: false,
            killed: false,
            stop_grace_ms: 0,
            inspection: Inspection::new(lease),
            server: None,
            root: None,
            is_prepared: false,
            apart: None,
            lacks: None,
            fetches: false,
            is_task: lease.array_job_id != 0,
            started_at: 0,
            on_gpus: vec![v1::GpuConsumption::default(); lease.gpu_uuids.len()],
            acked: Acknowledged::default(),
        }
    }

    pub fn is_alive(&self) -> bool {
        self.ranks.iter().any(RankState::is_alive)
    }

    /// Whether it waits for its container, or has one and was not launched yet.
    pub fn is_preparing(&self) -> bool {
        self.ranks.contains(&RankState::Preparing)
    }

    /// Applies an update of the container's state.
    pub fn update_container(&mut self, container: Container) {
        match container {
            _ if !self.is_preparing() => {}
            Container::Fetching => self.fetches = true,
            Container::Made(root) => (self.root, self.is_prepared) = (Some(root), true),
            Container::Unneeded => self.is_prepared = true,
            Container::Failed(Failure { node_fault, is_permanent, why }) => {
                self.ranks.fill(RankState::Ended(Outcome::LaunchFailed { node_fault, in_vain: is_permanent, why }));
            }
        }
    }

    /// Fails the launch because this node lacks a prerequisite.
    pub fn decline(&mut self, UnmetRequirement { what, why }: UnmetRequirement) {
        self.ranks.fill(RankState::Ended(Outcome::LaunchFailed { node_fault: true, in_vain: false, why }));
        self.lacks = Some(what);
    }

    /// No process is left, and at least one shim died without a record. Only a registration can report that.
    pub fn is_dead(&self) -> bool {
        !self.is_alive() && self.ranks.contains(&RankState::Vanished)
    }

    pub fn has_started(&self) -> bool {
        self.ranks.iter().all(|rank| matches!(rank, RankState::Started) || rank.exit().is_some())
    }

    pub fn has(&self, gpu: &str) -> bool {
        self.gpus.iter().any(|own| own == gpu)
    }

    /// Whether any process ran here, and so may have left state on the GPUs.
    pub fn has_run(&self) -> bool {
        self.ranks.iter().any(|rank| *rank == RankState::Vanished || rank.exit().is_some())
    }

    /// Whether all ranks did their work; `None` = some were stopped, or did not run.
    pub fn succeeded(&self) -> Option<bool> {
        let own = |rank: &RankState| {
            rank.exit().filter(|(_, cause, _)| *cause == Cause::Own.as_str() && !self.inspection.has_gpu_fault())
        };
        let did = |rank: &RankState| own(rank).map(|(exit, ..)| exit.code == 0 && exit.signal == 0);
        let all: Vec<Option<bool>> = self.ranks.iter().map(did).collect();
        let has_failed = all.contains(&Some(false));
        if has_failed { Some(false) } else { all.iter().all(Option::is_some).then_some(true) }
    }

    /// Returns the probes to start, if the job is about to be blamed for a failure.
    pub fn inspect(&mut self, now: u64) -> Vec<Probe> {
        let has_failed = self.ranks.iter().any(|rank| match rank {
            RankState::Ended(Outcome::Exited { exit, cause: Cause::Own, .. }) => exit.code != 0 || exit.signal != 0,
            // It may have waited for rank 0, whose crash the leader has not passed on yet.
            RankState::Ended(Outcome::Exited { cause: Cause::TimeLimit, .. }) => self.first_rank > 0,
            RankState::Ended(Outcome::LaunchFailed { node_fault, in_vain: is_permanent, .. }) => {
                !node_fault && !is_permanent
            }
            _ => false,
        });
        self.inspection.advance(has_failed, self.is_alive(), now)
    }

    /// When its server is to be probed next.
    pub fn server_probe_at(&self) -> Option<u64> {
        self.server.as_ref()?.probe_at().filter(|_| self.has_started() && self.is_alive() && !self.stopping)
    }

    /// Applies an update of a rank's state.
    pub fn update_rank(&mut self, local: usize, rank: RankState, now: u64) {
        let had_started = self.has_started();
        let started_at = rank.started_at().unwrap_or(now);
        if let Some(known) = self.ranks.get_mut(local) {
            known.advance(rank);
            if *known == RankState::Hung {
                self.inspection.observe(v1::Finding::Storage, now);
            }
        }
        if !had_started && self.has_started() && self.started_at == 0 {
            self.started_at = started_at;
        }
    }

    /// Sets the start time, which the shim has not reported to this agent.
    pub fn date_start(&mut self, at: u64) {
        self.started_at = at;
    }

    /// 0 = it has not started, or it is not known when.
    pub fn started_ago_ms(&self, now: u64) -> u64 {
        if self.started_at == 0 || !self.has_started() { 0 } else { now.saturating_sub(self.started_at).max(1) }
    }

    /// The part has ended, and the leader knows.
    pub fn is_settled(&self) -> bool {
        !self.is_alive() && self.acked.over
    }

    /// The failed launch to report, if there is one.
    pub fn failure(&self) -> Option<ReportKind> {
        if let Some(why) = &self.apart {
            return Some(ReportKind::LaunchFailed { node_fault: true, is_permanent: false, why: why.clone() });
        }
        self.ranks.iter().find_map(|rank| match rank {
            RankState::Ended(Outcome::LaunchFailed { node_fault, in_vain: is_permanent, why }) => {
                Some(ReportKind::LaunchFailed {
                    node_fault: *node_fault,
                    is_permanent: *is_permanent,
                    why: why.clone(),
                })
            }
            RankState::Hung => {
                Some(ReportKind::LaunchFailed { node_fault: false, is_permanent: false, why: HUNG.into() })
            }
            _ => None,
        })
    }

    /// Exits of all ranks that have one, in rank order.
    pub fn exits(&self, now: u64) -> Vec<v1::RankExit> {
        let all: Vec<u32> = (0..self.ranks.len() as u32).collect();
        self.exits_of(&all, now)
    }

    fn exits_of(&self, local: &[u32], now: u64) -> Vec<v1::RankExit> {
        let exit = |local: &u32| {
            let (exit, cause, at) = self.ranks.get(*local as usize)?.exit()?;
            let is_own_failure = cause == Cause::Own.as_str() && (exit.code != 0 || exit.signal != 0);
            let cause = if self.inspection.overrides_exit_cause() && is_own_failure { GPU_FAULT } else { cause };
            // The job's own failure, even if a shell outlived its killed child and exited with 0.
            let killed = (Exit { code: 0, signal: SIGKILL }, Cause::Own.as_str());
            let (exit, cause) = if self.was_killed_for_overrun() { killed } else { (exit, cause) };
            Some(v1::RankExit {
                rank: self.first_rank + local,
                exit: Some(v1::Exit { code: exit.code, signal: u32::from(exit.signal) }),
                cause: cause.to_owned(),
                ended_ago_ms: if at == 0 { 0 } else { now.saturating_sub(at).max(1) },
            })
        };
        local.iter().filter_map(exit).collect()
    }

    /// Records a load sample of one of its GPUs, if the part is running.
    pub fn record_load(&mut self, gpu: &str, load: Load) {
        if !self.is_alive() || !self.has_started() {
            return;
        }
        let Some((_, used)) = self.gpus.iter().zip(&mut self.on_gpus).find(|(own, _)| *own == gpu) else { return };
        if let Some(busy_pct) = load.busy_pct {
            used.looks += 1;
            used.busy_sum += u64::from(busy_pct);
            used.peak_busy_pct = used.peak_busy_pct.max(busy_pct);
        }
        if self.share.is_none() {
            used.peak_mem_mib = used.peak_mem_mib.max(load.used_mib);
        }
    }

    /// Records the GPU memory of its own processes, and returns whether it must be killed. A part that is stopping already
    /// keeps its grace period.
    pub fn record_gpu_memory(&mut self, used_mib: u64) -> bool {
        self.share_used_mib = used_mib;
        self.on_gpus.iter_mut().for_each(|gpu| gpu.peak_mem_mib = gpu.peak_mem_mib.max(used_mib));
        let is_over = self.share.is_some_and(|share| (1..used_mib).contains(&share.limit_mib));
        let must_kill = is_over && self.is_alive() && self.has_started() && !self.stopping;
        if must_kill {
            (self.stopping, self.overrun_mib) = (true, used_mib);
        }
        must_kill
    }

    /// False if it ended for another reason before the signal arrived.
    fn was_killed_for_overrun(&self) -> bool {
        self.overrun_mib > 0
            && self.ranks.iter().filter_map(RankState::exit).any(|(_, cause, _)| cause == Cause::Stopped.as_str())
    }

    /// The total resource usage of the ranks that have exited.
    pub fn consumed(&self) -> v1::Consumption {
        let mut sum = v1::Consumption {
            gpu_looks: self.on_gpus.iter().map(|gpu| gpu.looks).sum(),
            gpu_busy_sum: self.on_gpus.iter().map(|gpu| gpu.busy_sum).sum(),
            peak_gpu_mem_mib: self.on_gpus.iter().map(|gpu| gpu.peak_mem_mib).max().unwrap_or(0),
            gpus: self.on_gpus.clone(),
            gpu_overrun_mib: if self.was_killed_for_overrun() { self.overrun_mib } else { 0 },
            ..Default::default()
        };
        if let Some(finding) = self.inspection.finding() {
            (sum.finding, sum.finding_rank) = (finding.into(), self.first_rank);
        }
        for (rank, state) in (self.first_rank..).zip(&self.ranks) {
            let RankState::Ended(Outcome::Exited { used, .. }) = state else { continue };
            sum.peak_mem_mib = sum.peak_mem_mib.max(used.peak_mib);
            sum.total_peak_mem_mib = sum.total_peak_mem_mib.saturating_add(used.peak_mib);
            sum.cpu_ms = sum.cpu_ms.saturating_add(used.cpu_ms);
            sum.system_cpu_ms = sum.system_cpu_ms.saturating_add(used.system_cpu_ms);
            sum.run_ms = sum.run_ms.max(used.run_ms);
            sum.starved_rank = sum.starved_rank.or(used.out_of_memory.then_some(rank));
            sum.oom_killed_rank = sum.oom_killed_rank.or(used.oom_killed.then_some(rank));
        }
        sum
    }

    /// The unacknowledged reports, in chronological order.
    pub fn due(&self) -> Vec<ReportKind> {
        let mut reports = Vec::new();
        if self.is_preparing() {
            reports.extend((self.fetches && !self.acked.fetching).then_some(ReportKind::Fetching));
            return reports;
        }
        if self.ranks.contains(&RankState::Launching) {
            // One rank may have ended while another's shim still starts; that end must be reported after Started.
            return reports;
        }
        reports.extend(self.failure().filter(|_| !self.acked.failed));
        // This precedes Prepared, so that the whole gang has the port when the barrier opens.
        let serial = self.server.as_ref().and_then(ServerMonitor::unreported).filter(|_| self.is_alive());
        reports.extend(serial.map(|serial| ReportKind::Server { serial }));
        if !self.acked.prepared && !self.open && self.ranks.iter().all(|rank| *rank == RankState::Waiting) {
            reports.push(ReportKind::Prepared { port: self.port });
        }
        if !self.acked.started && self.has_started() {
            reports.push(ReportKind::Started { port: self.port });
        }
        let over = !self.is_alive() && !self.is_dead() && !self.inspection.is_pending();
        let is_unacked =
            |local: &u32| !self.acked.exits.contains(local) && self.ranks[*local as usize].exit().is_some();
        let exited: Vec<u32> = (0..self.ranks.len() as u32).filter(is_unacked).collect();
        if !exited.is_empty() {
            reports.push(ReportKind::Exited { ranks: exited, released: over });
        } else if over && !self.acked.over {
            reports.push(ReportKind::Released);
        }
        reports
    }

    /// When its pending updates justify a report of their own; `None` = there are none.
    pub fn due_at(&self) -> Option<u64> {
        match self.due()[..] {
            [] => None,
            [ReportKind::Started { .. }] if self.is_task => Some(self.started_at + START_REPORT_DELAY_MS),
            _ => Some(0),
        }
    }

    /// The leader has recorded the report, or rejected it permanently.
    pub fn acknowledge(&mut self, kind: &ReportKind) {
        match kind {
            ReportKind::Fetching => self.acked.fetching = true,
            ReportKind::Server { serial } => self.server.iter_mut().for_each(|server| server.acknowledge(*serial)),
            ReportKind::Prepared { .. } => self.acked.prepared = true,
            ReportKind::Started { .. } => self.acked.started = true,
            ReportKind::LaunchFailed { .. } => self.acked.failed = true,
            ReportKind::Exited { ranks, released } => {
                self.acked.exits.extend(ranks);
                self.acked.over |= released;
            }
            ReportKind::Released => self.acked.over = true,
        }
    }

    pub fn item(&self, token: u64, kind: &ReportKind, now: u64) -> v1::ReportItem {
        use v1::report_item::What;
        let what = match kind {
            ReportKind::Fetching => What::Fetching(v1::Fetching {}),
            ReportKind::Server { .. } => {
                What::Server(self.server.as_ref().map(ServerMonitor::report).unwrap_or_default())
            }
            ReportKind::Prepared { port } => What::Prepared(v1::Prepared { port: *port }),
            ReportKind::Started { port } => {
                What::Started(v1::Started { port: *port, started_ago_ms: self.started_ago_ms(now) })
            }
            ReportKind::Exited { ranks, released } => {
                let consumed = released.then(|| self.consumed());
                What::Exited(v1::Exited { exits: self.exits_of(ranks, now), released: *released, consumed })
            }
            ReportKind::Released => What::Released(v1::Released { consumed: Some(self.consumed()) }),
            ReportKind::LaunchFailed { node_fault, is_permanent, why } => What::LaunchFailed(v1::LaunchFailed {
                node_fault: *node_fault,
                in_vain: *is_permanent,
                why: shortened(why),
                lacks: self.lacks.clone(),
                unreached: self.apart.is_some(),
            }),
        };
        v1::ReportItem { token, what: Some(what) }
    }
}

/// Limits the text, since a command's name can be as long as a job's whole body.
fn shortened(why: &str) -> String {
    match why.char_indices().nth(MAX_FAILURE_CHARS) {
        Some((at, _)) => format!("{} ...", &why[..at]),
        None => why.to_owned(),
    }
}

/// Whether the job's directory is filled before it starts: it has an upload, inputs or a parent.
pub fn is_staged(body: &v1::JobBody) -> bool {
    body.upload.is_some() || !body.inputs.is_empty() || body.parent.is_some()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ipc::record::ResourceUsage;

    fn part(ranks: u32) -> Part {
        let lease = v1::DesiredLease { token: 9, ranks, first_rank: 4, ttl_ms: 40_000, ..Default::default() };
        Part::new(&lease, RankState::Launching)
    }

    fn exited(code: i32) -> RankState {
        let used = ResourceUsage {
            peak_mib: 100,
            cpu_ms: 30,
            system_cpu_ms: 0,
            run_ms: 0,
            out_of_memory: code == 9,
            oom_killed: code == 9,
        };
        RankState::Ended(Outcome::Exited { exit: Exit { code, signal: 0 }, cause: Cause::Own, at: 70, used })
    }

    #[test]
    fn an_unacknowledged_start_and_exit_are_reported_in_order() {
        let mut part = part(1);
        part.open = true;
        part.ranks[0] = exited(0);
        let reports = part.due();
        assert_eq!(
            reports,
            vec![ReportKind::Started { port: 0 }, ReportKind::Exited { ranks: vec![0], released: true }]
        );
        for kind in &reports {
            part.acknowledge(kind);
        }
        assert!(part.due().is_empty() && part.is_settled());
    }

    #[test]
    fn only_the_last_ranks_exit_report_releases_the_nodes_resources() {
        let mut part = part(2);
        part.open = true;
        part.ranks = vec![RankState::Started, exited(3)];
        part.acknowledge(&ReportKind::Started { port: 0 });
        assert_eq!(part.due(), vec![ReportKind::Exited { ranks: vec![1], released: false }]);
        part.acknowledge(&ReportKind::Exited { ranks: vec![1], released: false });
        assert!(part.due().is_empty());
        part.ranks[0] = exited(0);
        let last = ReportKind::Exited { ranks: vec![0], released: true };
        assert_eq!(part.due(), vec![last.clone()]);
        let Some(v1::report_item::What::Exited(report)) = part.item(9, &last, 9_070).what else { panic!("an exit") };
        let consumed = v1::Consumption { peak_mem_mib: 100, total_peak_mem_mib: 200, cpu_ms: 60, ..Default::default() };
        assert_eq!(report.consumed, Some(consumed), "of both ranks");
        part.ranks[1] = exited(9);
        assert_eq!(part.consumed().starved_rank, Some(5));
        part.ranks[1] = exited(3);
        let exits = part.exits(9_070);
        assert_eq!((exits[1].rank, exits[1].ended_ago_ms), (5, 9_000));
        part.ranks[1] = exited(3).undated();
        assert_eq!(part.exits(9_070)[1].ended_ago_ms, 0, "a clock of another boot tells nothing");
    }

    #[test]
    fn gpu_load_is_recorded_only_while_the_part_runs() {
        let lease = v1::DesiredLease { ranks: 1, gpu_uuids: vec!["gpu".into(), "idle".into()], ..Default::default() };
        let mut part = Part::new(&lease, RankState::Launching);
        let see = |part: &mut Part, busy_pct, used_mib| part.record_load("gpu", Load { busy_pct, used_mib });
        see(&mut part, Some(100), 70_000);
        part.ranks[0] = RankState::Started;
        see(&mut part, Some(80), 900);
        see(&mut part, Some(20), 300);
        see(&mut part, None, 1_000);
        part.ranks[0] = exited(0);
        see(&mut part, Some(0), 70_000);
        let used = part.consumed();
        assert_eq!((used.gpu_looks, used.gpu_busy_sum, used.peak_gpu_mem_mib), (2, 100, 1_000));
        assert_eq!(used.gpus.iter().map(|gpu| gpu.busy_sum).collect::<Vec<_>>(), [100, 0]);
    }

    #[test]
    fn a_failed_launch_releases_its_resources_once_the_other_ranks_have_ended() {
        let mut part = part(2);
        part.open = true;
        let failed =
            RankState::Ended(Outcome::LaunchFailed { node_fault: false, in_vain: true, why: "no such command".into() });
        part.ranks = vec![failed, RankState::Started];
        assert_eq!(
            part.due(),
            vec![ReportKind::LaunchFailed { node_fault: false, is_permanent: true, why: "no such command".into() }]
        );
        part.acknowledge(&part.due()[0].clone());
        part.ranks[1] = RankState::Ended(Outcome::NeverStarted);
        assert_eq!(part.due(), vec![ReportKind::Released]);
    }

    #[test]
    fn a_hung_launch_fails_the_job_and_is_released_after_its_process_exits() {
        let mut part = part(1);
        part.open = true;
        for news in [RankState::Waiting, RankState::Hung, RankState::Started] {
            part.ranks[0].advance(news);
        }
        let reports = part.due();
        assert!(matches!(&reports[..], [ReportKind::LaunchFailed { node_fault: false, .. }]), "{reports:?}");
        assert!(part.is_alive());
        part.ranks[0].advance(exited(0));
        assert_eq!(part.due(), [reports[0].clone(), ReportKind::Released], "not told yet, and over");
        part.acknowledge(&reports[0]);
        assert_eq!(part.due(), [ReportKind::Released]);
    }

    #[test]
    fn without_the_lease_a_rank_failure_after_a_gpu_fault_is_attributed_to_the_gpu() {
        let mut part = part(2);
        part.inspection = Inspection::default();
        let causes = |part: &Part| part.exits(9_070).into_iter().map(|exit| exit.cause).collect::<Vec<_>>();
        part.ranks = vec![exited(0), exited(1)];
        assert_eq!(causes(&part), ["OWN", "OWN"]);
        assert_eq!((part.succeeded(), part.has_run()), (Some(false), true));
        part.inspection.observe(v1::Finding::Gpu, 0);
        assert_eq!(causes(&part), ["OWN", GPU_FAULT]);
        assert_eq!(part.succeeded(), None);
        part.inspection = Inspection::default();
        part.ranks[1] = exited(0);
        assert_eq!(part.succeeded(), Some(true));
        part.ranks[1] = RankState::Ended(Outcome::NeverStarted);
        assert_eq!(part.succeeded(), None);
    }

    #[test]
    fn a_vanished_shim_is_never_reported_as_released() {
        let mut part = part(2);
        part.open = true;
        part.ranks = vec![exited(0), RankState::Vanished];
        assert!(part.is_dead());
        assert_eq!(part.due(), vec![ReportKind::Exited { ranks: vec![0], released: false }]);
    }

    #[test]
    fn exceeding_a_gpu_shares_memory_fails_the_job_unless_it_exits_first() {
        for (cause, signal, overrun_mib) in [(Cause::Stopped, 9, 101), (Cause::Own, 0, 0)] {
            let lease = v1::DesiredLease {
                ranks: 1,
                gpu_uuids: vec!["gpu".into()],
                gpu_share_milli: 250,
                gpu_mem_limit_mib: 100,
                ..Default::default()
            };
            let mut part = Part::new(&lease, RankState::Started);
            part.record_load("gpu", Load { busy_pct: Some(50), used_mib: 400 });
            assert_eq!([100, 101, 101].map(|mib| part.record_gpu_memory(mib)), [false, true, false]);
            let exit = Exit { code: 0, signal: 0 };
            part.ranks[0] = RankState::Ended(Outcome::Exited { exit, cause, at: 1, used: Default::default() });
            let (reported, used) = (&part.exits(2)[0], part.consumed());
            assert_eq!((reported.cause.as_str(), reported.exit), ("OWN", Some(v1::Exit { code: 0, signal })));
            assert_eq!((used.gpu_overrun_mib, used.peak_gpu_mem_mib), (overrun_mib, 101));
        }
    }
}
