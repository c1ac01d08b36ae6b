//! Jobs under which nodes crash: the state machine's count and the planner's placements together.

use scheduling::Reason;
use statemachine::command::RegisterNode;
use statemachine::record::{Exit, ExitCause};
use statemachine::{Command, JobId, NodeId, TaskKey, Token};

use crate::site::*;

const MINUTE: u64 = 60_000;
const DAY: u64 = 24 * 60 * MINUTE;

struct Lab {
    site: Site,
    nodes: Vec<(NodeId, RegisterNode)>,
}

impl Lab {
    fn new(nodes: usize) -> Self {
        let mut site = Site::default();
        let join = |nth| {
            let registration = site.registration(&format!("n{nth}"), hgx("h100"), &[]);
            (site.registered(registration.clone()), registration)
        };
        Self { nodes: (0..nodes).map(join).collect(), site }
    }

    /// Lets backoffs end, starts what can start, and runs it for a minute.
    fn run(&mut self) {
        self.site.wait_ms(10 * MINUTE);
        self.site.start().into_iter().for_each(|token| self.site.started(token));
        self.site.wait_ms(MINUTE);
    }

    fn lease_of(&self, job: JobId) -> Option<(Token, NodeId)> {
        let (token, lease) = self.site.state.leases.iter().find(|(_, lease)| lease.value.task.job == job)?;
        Some((*token, lease.value.parts[0].node))
    }

    fn node_of(&self, job: JobId) -> Option<NodeId> {
        self.lease_of(job).map(|(_, node)| node)
    }

    fn fall_silent(&mut self, node: NodeId) {
        self.site.command(Command::RecordReachability { unreachable: vec![node], reachable: Vec::new() });
    }

    fn expire_leases(&mut self, node: NodeId) {
        let state = &self.site.state;
        let (epoch, tokens) = (state.nodes.get(&node).unwrap().value.epoch, &state.allocs.get(&node).unwrap().leases);
        self.site.command(Command::NodeSilent { node, epoch, tokens: tokens.clone() });
    }

    fn boot(&mut self, node: NodeId) {
        let (_, registration) = self.nodes.iter_mut().find(|(id, _)| *id == node).unwrap();
        registration.boot_id[0] += 1;
        registration.after_epoch = self.site.state.nodes.get(&node).unwrap().value.epoch;
        self.site.registered(registration.clone());
        self.site.command(Command::RecordReachability { unreachable: Vec::new(), reachable: vec![node] });
    }

    /// The nodes fall silent two seconds apart, their leases expire, and they boot again.
    fn crash(&mut self, nodes: &[NodeId]) {
        for node in nodes {
            self.fall_silent(*node);
            self.site.wait_ms(2_000);
        }
        self.site.wait_ms(MINUTE);
        nodes.iter().for_each(|node| self.expire_leases(*node));
        self.site.wait_ms(MINUTE);
        nodes.iter().for_each(|node| self.boot(*node));
    }

    /// Crashes the job's node whenever it runs, at most `limit` times. Returns the nodes.
    fn crash_under(&mut self, job: JobId, limit: usize) -> Vec<NodeId> {
        let mut crashed = Vec::new();
        self.run();
        while let Some(node) = self.node_of(job).filter(|_| crashed.len() < limit) {
            self.crash(&[node]);
            crashed.push(node);
            self.run();
        }
        crashed
    }

    fn lost_attempts(&self, job: JobId) -> u16 {
        self.site.state.tasks.get(&TaskKey::only(job)).unwrap().value.used.lost
    }

    fn names(&self, nodes: &[NodeId]) -> Vec<String> {
        nodes.iter().map(|node| self.site.name(*node)).collect()
    }
}

#[test]
fn a_job_that_crashes_three_nodes_is_held_and_its_neighbours_lose_two_attempts() {
    let mut lab = Lab::new(6);
    let [before, crasher, after] = [(); 3].map(|()| lab.site.submit(gpus(1), 0, &[]));
    let crashed = lab.crash_under(crasher, 10);
    assert_eq!(lab.site.reason(crasher), Reason::LostNodes { task: None, nodes: lab.names(&crashed) });
    assert_eq!((crashed.len(), lab.site.reason(crasher).code()), (3, "HELD"));
    for neighbour in [before, after] {
        assert_eq!((lab.lost_attempts(neighbour), lab.node_of(neighbour).is_some()), (2, true));
    }
}

#[test]
fn a_release_gives_the_job_a_fresh_start() {
    let mut lab = Lab::new(4);
    let job = lab.site.submit(gpus(1), 0, &[]);
    assert_eq!(lab.crash_under(job, 10).len(), 3);
    lab.site.command(Command::Release { job });
    assert!(!lab.site.state.is_suspect(job));
    assert_eq!(lab.crash_under(job, 2).len(), 2);
    assert!(lab.node_of(job).is_some());
}

#[test]
fn suspects_stay_apart_on_two_nodes_and_share_the_only_one() {
    for (nodes, crashes, neighbours_losses) in [(2, 4, 2), (1, 6, 6)] {
        let mut lab = Lab::new(nodes);
        let [neighbour, crasher] = [(); 2].map(|()| lab.site.submit(gpus(1), 0, &[]));
        assert_eq!(lab.crash_under(crasher, 6).len(), crashes);
        assert_eq!(lab.lost_attempts(neighbour), neighbours_losses);
        assert!(lab.node_of(neighbour).is_some());
    }
}

#[test]
fn no_neighbour_is_held_if_there_are_more_suspects_than_nodes() {
    for position in [0, 3, 6] {
        let mut lab = Lab::new(4);
        let mut neighbours = Vec::from([(); 7].map(|()| lab.site.submit(gpus(1), 0, &[])));
        let crasher = neighbours.remove(position);
        assert!(lab.crash_under(crasher, 8).len() >= 3);
        assert!(neighbours.iter().all(|job| lab.node_of(*job).is_some()), "the crasher is job {position}");
    }
}

#[test]
fn a_job_leaves_a_node_that_keeps_failing_although_the_others_are_busy() {
    let mut lab = Lab::new(2);
    let other = lab.site.submit(gpus(8), 0, &[]);
    lab.run();
    let (token, healthy) = lab.lease_of(other).unwrap();
    let job = lab.site.submit(gpus(1), 0, &[]);
    assert_eq!(lab.crash_under(job, 10).len(), 2);
    assert_eq!(lab.site.reason(job).code(), "GPUS_BUSY");
    lab.site.finish(token);
    lab.run();
    assert_eq!(lab.node_of(job), Some(healthy));
}

#[test]
fn faults_that_the_job_cannot_have_caused_do_not_count() {
    type Fault = fn(&mut Lab, Token, NodeId);
    let switch: Fault = |lab, _, node| {
        let other = lab.nodes.iter().map(|(id, _)| *id).find(|id| *id != node).unwrap();
        lab.crash(&[node, other]);
    };
    let cut_off: Fault = |lab, token, _| lab.site.exited(token, Exit { code: 0, signal: 9 }, ExitCause::LeaseEnd);
    // The replicas lose power too, and the job's node is the first to return.
    let power_cut: Fault = |lab, _, node| {
        lab.site.state.meta.paused_ms += 5 * MINUTE;
        lab.boot(node);
    };
    let days_apart: Fault = |lab, _, node| {
        lab.site.wait_ms(DAY);
        lab.crash(&[node]);
    };
    for (nth, fault) in [switch, cut_off, power_cut, days_apart].into_iter().enumerate() {
        let mut lab = Lab::new(8);
        let job = lab.site.submit(gpus(1), 0, &[]);
        for _ in 0..5 {
            lab.run();
            let (token, node) = lab.lease_of(job).unwrap();
            fault(&mut lab, token, node);
            assert!(!lab.site.state.is_suspect(job), "fault {nth}");
        }
        assert_eq!(lab.lost_attempts(job), 5, "fault {nth}");
    }
}

#[test]
fn a_node_that_was_down_before_excuses_nothing() {
    let mut lab = Lab::new(4);
    let dead = lab.nodes[3].0;
    lab.fall_silent(dead);
    lab.site.silent_nodes.insert(dead);
    let job = lab.site.submit(gpus(1), 0, &[]);
    assert_eq!(lab.crash_under(job, 10).len(), 3);
}

#[test]
fn lost_nodes_hold_no_gang() {
    let mut lab = Lab::new(6);
    let job = lab.site.submit(on_nodes(2).gpus(1), 0, &[]);
    for _ in 0..6 {
        lab.run();
        let (token, node) = lab.lease_of(job).unwrap();
        lab.crash(&[node]);
        // A gang's other node releases its part.
        let parts = lab.site.state.leases.get(&token).map(|lease| lease.value.parts[1].node);
        parts.into_iter().for_each(|other| lab.expire_leases(other));
    }
    assert_eq!((lab.lost_attempts(job), lab.site.state.is_suspect(job)), (6, false));
}

#[test]
fn a_large_array_outlasts_unrelated_node_failures() {
    let mut lab = Lab::new(6);
    lab.site.submit_array("default", gpus(1), 5_000, 0);
    for nth in 0..6 {
        lab.run();
        assert_eq!(lab.site.state.leases.len(), 48);
        lab.crash(&[lab.nodes[nth].0]);
    }
}

#[test]
fn a_task_that_crashes_three_nodes_holds_its_array_until_that_is_released() {
    let mut lab = Lab::new(4);
    let array = lab.site.submit_array("default", gpus(8), 100, 2);
    let task = array.nth_task(0);
    let crashed = lab.crash_under(task, 10);
    let reason = Reason::LostNodes { task: Some(format!("{task} ({array}_0)")), nodes: lab.names(&crashed) };
    assert_eq!([lab.site.reason(array), lab.site.reason(task)], [reason.clone(), reason]);
    lab.site.command(Command::Release { job: array });
    assert!(!lab.site.state.is_suspect(task) && !lab.site.state.is_suspect(array));
    assert_eq!(lab.crash_under(task, 2).len(), 2);
}
