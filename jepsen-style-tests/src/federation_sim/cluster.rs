//! One cluster: its state, its leader and its nodes.

use raft_node::leader::liveness::lease_expiry::LeaseTracker;
use raft_node::leader::liveness::loan_expiry::Lender;
use scheduling::Cache;
use statemachine::record::LogPosition;
use statemachine::settings::Settings;
use statemachine::{Cmd, Command, Entry, LEVEL, Outcome, State};

use super::node::SimNode;
use crate::sim::model::net::EPOCH_MS;
use crate::sim::model::upgrade::{Upgrade, fits_level};

/// A leader's state for one term.
#[derive(Clone)]
pub struct Leader {
    pub term: u64,
    /// The real time and the cluster time at which the term began.
    pub began_ms: u64,
    clock_ms: u64,
    pub lease_tracker: LeaseTracker,
    pub lender: Lender,
    /// True time of each partner's last statement.
    pub settled_ms: Vec<Option<u64>>,
}

pub struct Site {
    pub name: String,
    pub state: State,
    pub leader: Leader,
    /// A leader that does not know it was deposed, with its state and its end time.
    pub deposed: Option<(Leader, State, u64)>,
    /// Until this time, leaders change every few seconds.
    pub restless_until_ms: u64,
    pub nodes: Vec<SimNode>,
    pub cache: Cache,
    pub copy: Option<State>,
    pub is_dead: bool,
    generation: u32,
    upgrade: Upgrade,
}

impl Leader {
    fn new(term: u64, state: &State, began_ms: u64, clusters: usize) -> Self {
        let (lease_tracker, clock_ms) = (LeaseTracker::new(state, 0), state.meta.clock_ms);
        Self { term, began_ms, clock_ms, lease_tracker, lender: Lender::default(), settled_ms: vec![None; clusters] }
    }

    /// The time on this term's own clock.
    pub fn own_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.began_ms)
    }

    pub fn cluster_ms(&self, now_ms: u64) -> u64 {
        self.clock_ms + self.own_ms(now_ms)
    }

    /// The state with its clocks at the present time.
    pub fn present(&self, state: &State, now_ms: u64) -> State {
        let mut state = state.clone();
        state.meta.move_on(self.cluster_ms(now_ms), EPOCH_MS.saturating_add_unsigned(now_ms));
        state
    }
}

pub fn id_of(site: usize) -> [u8; 16] {
    [site as u8 + 1; 16]
}

pub fn name_of(site: usize) -> String {
    format!("c{site}")
}

impl Site {
    pub fn new(at: usize, clusters: usize, nodes: usize, upgrade: Upgrade) -> Self {
        // Ended jobs stay in memory, where the audit looks for them.
        let state = State::new(id_of(at), Settings { linger_ms: u64::MAX / 4, ..Settings::default() });
        Self {
            name: name_of(at),
            leader: Leader::new(1, &state, 0, clusters),
            state,
            deposed: None,
            restless_until_ms: 0,
            nodes: (0..nodes).map(SimNode::new).collect(),
            cache: Cache::default(),
            copy: None,
            is_dead: false,
            generation: 0,
            upgrade,
        }
    }

    pub fn leads(&self, now_ms: u64) -> bool {
        !self.is_dead && self.leader.began_ms <= now_ms
    }

    pub fn commit(&mut self, now_ms: u64, body: Command) -> Outcome {
        let (clock_ms, wall_ms) = (self.leader.cluster_ms(now_ms), EPOCH_MS.saturating_add_unsigned(now_ms));
        let level = if now_ms < self.upgrade.at_ms { self.upgrade.from_level } else { LEVEL };
        let cmd = Cmd { request: None, actor: String::new(), body };
        assert!(fits_level(&cmd, level), "level_allows is broken: {:?} needs more than level {level}", cmd.body);
        let cmds = vec![cmd];
        self.state.set_applied(LogPosition {
            term: self.leader.term,
            leader: 1,
            index: self.state.meta.applied.index + 1,
        });
        let outcomes = self.state.apply(&Entry { level, clock_ms, wall_ms, salt: now_ms, cmds });
        outcomes.ok().and_then(|mut outcomes| outcomes.pop()).expect("one outcome for one command")
    }

    /// Installs a new leader from `at_ms`, and returns the former one.
    pub fn elect(&mut self, at_ms: u64) -> Leader {
        let next = Leader::new(self.leader.term + 1, &self.state, at_ms, self.leader.settled_ms.len());
        std::mem::replace(&mut self.leader, next)
    }

    /// Restores the cluster from its backup. Its nodes keep running.
    pub fn restore(&mut self, now_ms: u64) -> bool {
        let Some(copy) = self.copy.clone() else { return false };
        (self.state, self.deposed, self.cache) = (copy, None, Cache::default());
        self.generation += 1;
        self.elect(now_ms);
        self.commit(now_ms, Command::Restore { generation: self.generation, within_ms: 1 });
        self.commit(now_ms, Command::HoldRestore);
        true
    }
}
