//! A shim whose disk hangs between the lease check and the start of a command.

use std::fs::{self, File};
use std::path::PathBuf;

use gpu_agent::clock::boot_ms;
use gpu_agent::ipc::record::{self, ExitRecord, Outcome};
use proto::v1::step_call::What;
use proto::v1::{DesiredLease, JobBody};
use rustix::fs::{CWD, Mode, OFlags, mkfifoat, open};

use crate::fake_leader::{Leader, lease, reports_for};
use crate::steps::{StepCaller, shell};
use crate::test_node::{TestNode, until, with_argument, word};
use crate::tests;

tests![a_delayed_rank_starts_only_if_its_lease_has_not_expired, a_delayed_step_does_not_start_after_the_lease_expires,];

const TTL_MS: u64 = 4_000;
const TOO_LATE: &str = "its startup hung until its lease expired";

fn short(token: u64) -> DesiredLease {
    DesiredLease { ttl_ms: TTL_MS, kill_grace_ms: 200, ..lease(token) }
}

/// A FIFO in place of a file, so that opening it blocks as on a hung disk.
struct Hanging(PathBuf);

impl Hanging {
    fn at(path: PathBuf) -> Self {
        let _ = fs::remove_file(&path);
        mkfifoat(CWD, &path, Mode::RUSR | Mode::WUSR).unwrap();
        Self(path)
    }

    /// Some kernels do not expose where a process is blocked.
    async fn holds(&self, shim: i32) {
        let surely = boot_ms() + 2_000;
        let waits = || fs::read_to_string(format!("/proc/{shim}/wchan")).is_ok_and(|at| at == "wait_for_partner");
        until("its shim hangs", || waits() || boot_ms() > surely).await;
    }

    /// Unblocks the reader, which gets end of file when the result is dropped.
    fn answer(self) -> File {
        let both_ends = open(&self.0, OFlags::RDWR | OFlags::CLOEXEC, Mode::empty()).unwrap();
        fs::remove_file(&self.0).unwrap();
        both_ends.into()
    }
}

async fn a_delayed_rank_starts_only_if_its_lease_has_not_expired() {
    let (leader, mut site) = (Leader::start().await, TestNode::new("n1"));
    site.start(&leader.addr);
    let marks = tempfile::tempdir().unwrap();
    let hold_up = async |token: u64, terminal: bool| {
        let argv = vec!["touch".to_owned(), format!("{}/{token}", marks.path().display())];
        leader.set_body(JobBody { job_id: token, argv, terminal, ..Default::default() });
        leader.grant("n1", DesiredLease { world_size: 2, nodes: 2, go: false, ..short(token) }, &[]);
        leader.until("it waits at its barrier", |state| reports_for(state, token).next().map(drop)).await;
        let log = Hanging::at(site.rank_dir(token, 0).join(record::LOG));
        leader.change("n1", |leases| leases.iter_mut().for_each(|lease| lease.go = true));
        log.holds(site.shim(token, 0).number).await;
        log
    };
    let in_time = hold_up(831, false).await;
    let late = [(832, hold_up(832, false).await), (833, hold_up(833, true).await)];
    let held_since = boot_ms();
    until("their first deadlines pass", || boot_ms() > held_since + TTL_MS).await;
    let _log = in_time.answer();
    assert_eq!(leader.exits(831).await[0].cause, "OWN");
    site.kill_agent();
    let last_renewal = boot_ms();
    until("their leases are over", || boot_ms() > last_renewal + TTL_MS).await;
    for (token, log) in late {
        let (_log, dir) = (log.answer(), site.rank_dir(token, 0));
        until("its end is recorded", || dir.join(record::EXIT).exists()).await;
        let outcome = ExitRecord::read(&dir).unwrap().unwrap().outcome;
        assert_eq!(outcome, Outcome::LaunchFailed { node_fault: true, in_vain: false, why: TOO_LATE.into() });
    }
    let ran: Vec<_> = fs::read_dir(marks.path()).unwrap().map(|mark| mark.unwrap().file_name()).collect();
    assert_eq!(ran, ["831"]);
}

async fn a_delayed_step_does_not_start_after_the_lease_expires() {
    let (leader, mut site) = (Leader::start().await, TestNode::new("n1"));
    site.start(&leader.addr);
    let address = leader.registered(1).await.machine.unwrap().address;
    leader.grant("n1", short(834), &["sleep", &word(834)]);
    leader.started(834).await;
    let variables = Hanging::at(site.rank_dir(834, 0).join(record::GO));
    let step = async { StepCaller::with(&address, 834, What::Start(shell("echo ran"))).await.ended().await };
    let disk = async {
        variables.holds(site.shim(834, 0).number).await;
        leader.state().muted = true;
        until("the lease is over", || with_argument(&word(834)).is_empty()).await;
        drop(variables.answer());
    };
    let (end, ()) = tokio::join!(step, disk);
    assert_eq!(end.failure, format!("cannot start the step: {TOO_LATE}"));
}
