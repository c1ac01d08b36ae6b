//! Records the responses that clients received and audits them, without any knowledge of Raft.

use std::collections::BTreeMap;

use statemachine::{SessionId, State};

use super::checks::{Violation, broken_if};

/// The number of most recently acknowledged sessions that each read is checked for.
const NEWEST: usize = 16;

/// A session that was acknowledged.
#[derive(Clone, Copy, Debug)]
struct AckedSession {
    session: SessionId,
    /// The applied index of the responding replica at that time.
    index: u64,
}

#[derive(Default)]
pub struct Ledger {
    acked: Vec<AckedSession>,
    by_request: BTreeMap<u64, SessionId>,
    /// The highest index whose state a read was answered from.
    floor: u64,
    pub reads: u64,
    pub unknown: u64,
    pub broken: Option<Violation>,
    pub sometimes: BTreeMap<&'static str, u64>,
}

/// What had been acknowledged when an operation began.
#[derive(Clone, Copy, Debug)]
pub struct AckWatermark {
    acked: usize,
    floor: u64,
}

impl Ledger {
    pub fn hit(&mut self, what: &'static str) {
        *self.sometimes.entry(what).or_default() += 1;
    }

    pub fn acknowledged(&self) -> u64 {
        self.acked.len() as u64
    }

    pub fn now(&self) -> AckWatermark {
        AckWatermark { acked: self.acked.len(), floor: self.floor }
    }

    /// Records the response to a new or repeated request.
    pub fn answered(&mut self, request: u64, session: SessionId, index: u64) {
        let known = *self.by_request.entry(request).or_insert(session);
        self.judge(broken_if(known != session, "request_once", || {
            format!("request {request} was answered with session {}, and later with {}", known.0, session.0)
        }));
        self.acked.push(AckedSession { session, index });
    }

    /// Checks the state from which a linearizable read was served.
    pub fn read(&mut self, before: AckWatermark, replica: u64, state: &State) {
        self.reads += 1;
        let index = state.meta.applied.index;
        self.judge(broken_if(index < before.floor, "clients_linearizable", || {
            format!("a read on r{replica} saw entry {index}, one that ended before it began saw {}", before.floor)
        }));
        for ack in &self.acked[before.acked.saturating_sub(NEWEST)..before.acked] {
            if state.sessions.get(&ack.session).is_none() {
                let why = lost(*ack, replica, state);
                self.broken = self.broken.take().or(Some(why));
                return;
            }
        }
        self.floor = self.floor.max(index);
    }

    /// Checks that a replica has every acknowledged session, once it leads or has caught up with the group.
    pub fn whole(&self, replica: u64, state: &State) -> Result<(), Violation> {
        let missing = self.acked.iter().find(|ack| state.sessions.get(&ack.session).is_none());
        missing
            .map_or(Ok(()), |ack| Err(Violation { invariant: "nothing_lost".to_owned(), ..lost(*ack, replica, state) }))
    }

    /// No request has two sessions.
    pub fn once(replica: u64, state: &State) -> Result<(), Violation> {
        let mut owners = BTreeMap::new();
        for (session, opened) in state.sessions.iter() {
            if let Some(other) = owners.insert(opened.owner.clone(), *session) {
                let detail = format!("on r{replica} {} has sessions {} and {}", opened.owner, other.0, session.0);
                return Err(Violation { invariant: "request_once".to_owned(), detail });
            }
        }
        Ok(())
    }

    pub fn judge(&mut self, verdict: Result<(), Violation>) {
        if let Err(broken) = verdict
            && self.broken.is_none()
        {
            self.broken = Some(broken);
        }
    }
}

/// Classifies a missing session: lost if the state has reached the acknowledged index, otherwise a stale read.
fn lost(ack: AckedSession, replica: u64, state: &State) -> Violation {
    let index = state.meta.applied.index;
    let invariant = if index >= ack.index { "nothing_lost" } else { "clients_linearizable" };
    let detail = format!(
        "session {} was acknowledged when entry {} was applied; r{replica}, at entry {index}, does not have it",
        ack.session.0, ack.index
    );
    Violation { invariant: invariant.to_owned(), detail }
}
