//! New jobs as of the entry that created them. They are returned with the entry's outcomes, so that a response need not
//! wait for the state's lock.

use std::sync::Arc;

use statemachine::collections::table::{Shared, Table};
use statemachine::command::Reply;
use statemachine::record::{Job, Node, StoredReply, Versioned};
use statemachine::{JobId, NodeId, Outcome, State};

#[derive(Clone, Debug)]
pub struct SubmittedJob {
    pub id: JobId,
    job: Shared<Versioned<Job>>,
    pub cluster: Arc<FeasibilityInputs>,
}

/// What decides whether a job can run at all.
#[derive(Debug, Default)]
pub struct FeasibilityInputs {
    nodes: Table<NodeId, Versioned<Node>>,
    /// `Meta::policy`.
    policy: u64,
}

impl SubmittedJob {
    /// `None` if the job is not in memory.
    pub fn from_state(state: &State, id: JobId) -> Option<Self> {
        Some(Self { id, job: state.jobs.get_arc(&id)?, cluster: FeasibilityInputs::from_state(state) })
    }

    /// Returns, for each outcome, the job that it names, if any.
    pub(super) fn from_outcomes(state: &State, outcomes: &[Outcome]) -> Vec<Option<Self>> {
        let mut cluster = None;
        let made = |outcome: &Outcome| {
            let (&Outcome::Done(Reply::Stored(StoredReply::Job(id))) | &Outcome::Replayed(StoredReply::Job(id))) =
                outcome
            else {
                return None;
            };
            let job = state.jobs.get_arc(&id)?;
            Some(Self {
                id,
                job,
                cluster: Arc::clone(cluster.get_or_insert_with(|| FeasibilityInputs::from_state(state))),
            })
        };
        outcomes.iter().map(made).collect()
    }

    pub fn job(&self) -> &Job {
        &self.job.value
    }
}

impl FeasibilityInputs {
    pub fn from_state(state: &State) -> Arc<Self> {
        Arc::new(Self { nodes: state.nodes.clone(), policy: state.meta.policy })
    }

    /// Whether the inputs are unchanged, in O(1). May return `false` after a change that was undone.
    pub fn is_same(&self, other: &Self) -> bool {
        self.nodes.is_same(&other.nodes) && self.policy == other.policy
    }
}
