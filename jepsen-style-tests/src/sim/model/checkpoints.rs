//! Jobs that record checkpoints, their agents' relay, and the invariant `resumes_from_newest`.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use proto::v1;
use statemachine::apply::RELAY_ACTOR;
use statemachine::{Cmd, Command, Outcome, RequestId, Token};

use super::node::Key;
use crate::sim::coverage::RESUMED;
use crate::sim::event::{Event, Process, Rpc, RpcResponse};
use crate::sim::world::World;

/// One job in so many records checkpoints.
const ONE_IN: u64 = 3;

/// A checkpoint's path is its serial number, which grows over the whole run.
#[derive(Default)]
pub struct Checkpoints {
    /// By agent and token: the job, and what is not relayed yet.
    pending: BTreeMap<(usize, u64), (u64, VecDeque<u64>)>,
    /// By job and token, with the agent that relayed it. The job has deleted all older ones.
    acknowledged: BTreeMap<(u64, u64), (u64, usize)>,
}

impl Checkpoints {
    /// A restored cluster cannot wait for the records of a node that its backup lacks.
    pub fn forget_agent(&mut self, agent: usize) {
        self.acknowledged.retain(|_, (_, relay)| *relay != agent);
    }
}

pub(super) fn command(token: u64, serial: u64) -> Cmd {
    let body = Command::Checkpoint { token: Token(token), path: serial.to_string(), step: serial };
    let request = RequestId((0xc0 << 120 | u128::from(serial)).to_be_bytes());
    Cmd { request: Some(request), actor: RELAY_ACTOR.to_owned(), body }
}

impl World {
    /// Rank 0 saves when it starts and just before it exits. Managed checkpoints are also saved in between.
    pub(super) fn record_checkpoint(&mut self, agent: usize, (token, local): Key) {
        let Some(lease) = self.nodes[agent].disk.attempts.get(&token).map(|kept| &kept.lease) else { return };
        let job = lease.job_id;
        if lease.first_rank + local > 0 {
            return;
        }
        let (key, boot) = ((token, local), self.nodes[agent].boot);
        if let Some(interval_ms @ 1..) = self.nodes[agent].shims.get(&key).map(|shim| shim.script.save_interval_ms) {
            if self.request_version(agent, token) {
                self.after(interval_ms * 1_000, Event::Process { agent, boot, key, what: Process::Saves });
            }
        } else if job.is_multiple_of(ONE_IN) {
            let serial = self.fresh();
            self.nodes[agent].disk.attempts.entry(token).and_modify(|dir| dir.checkpoint = Some(serial));
            self.checkpoints.pending.entry((agent, token)).or_insert((job, VecDeque::new())).1.push_back(serial);
        }
    }

    /// Puts the agent's next pending checkpoint before a report or registration.
    pub(super) fn after_checkpoints(&self, agent: usize, rpc: Rpc) -> Rpc {
        let mut pending = self.checkpoints.pending.range((agent, 0)..(agent + 1, 0));
        match (pending.find_map(|((_, token), (_, serials))| Some((*token, *serials.front()?))), &rpc) {
            (Some((token, serial)), Rpc::Report(_) | Rpc::Register(..)) => {
                Rpc::Checkpoint { token, serial, then: Arc::new(rpc) }
            }
            _ => rpc,
        }
    }

    pub(super) fn relayed(
        &mut self,
        agent: usize,
        (token, serial): (u64, u64),
        then: &Arc<Rpc>,
        answer: Option<RpcResponse>,
    ) {
        let Some(RpcResponse::Outcome(outcome, _)) = answer else {
            return self.agent_answered(agent, self.nodes[agent].process_epoch, then, None);
        };
        if let Some((job, serials)) = self.checkpoints.pending.get_mut(&(agent, token))
            && serials.pop_front_if(|first| *first == serial).is_some()
            && !matches!(outcome, Outcome::Rejected(_))
        {
            self.checkpoints.acknowledged.insert((*job, token), (serial, agent));
        }
        self.send_call(agent, (**then).clone());
    }

    pub(super) fn audit_resume(&mut self, lease: &v1::DesiredLease) {
        let (job, token, from) = (lease.job_id, lease.token, &lease.restore_from);
        let Some((_, &(newest, _))) = self.checkpoints.acknowledged.range((job, 0)..(job, token)).next_back() else {
            return;
        };
        self.sometimes.hit(RESUMED);
        if from.parse().unwrap_or(0) < newest && !(self.restores > 0 && self.has_lost_records()) {
            self.violate(
                "resumes_from_newest",
                format!("token {token} of job {job} resumes from {from:?}, not {newest}"),
            );
        }
    }
}
