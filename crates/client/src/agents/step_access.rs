//! What it takes to start steps in a running attempt. srun asks the cluster once and hands it to each `ares exec` that
//! it starts, so that these call only the agent.

use std::process::Command;

use proto::{Message, v1};

use super::source::{Source, part_of};
use super::steps::permit;
use crate::connect::follow::Follower;
use crate::exit::Failure;

/// A `Job` in hexadecimal, with only its ID, its token, one part and a permit for steps.
const VARIABLE: &str = "ARES_STEP_ACCESS";

#[derive(Debug)]
pub struct StepAccess(v1::Job);

impl StepAccess {
    pub async fn ask(follower: &Follower, job: &v1::Job) -> Result<Self, Failure> {
        let permit = permit(follower, job.id).await?;
        Ok(Self(v1::Job { id: job.id, token: job.token, parts: job.parts.clone(), permit, ..Default::default() }))
    }

    pub(super) fn job(&self) -> &v1::Job {
        &self.0
    }

    /// `exec` runs a command beside this rank.
    pub fn hand_to(&self, exec: &mut Command, rank: u32) {
        exec.env(VARIABLE, self.encode(rank));
    }

    /// Where the rank runs, if srun has handed that to this process.
    pub fn handed(job_id: u64, rank: u32) -> Option<Source> {
        decode(&std::env::var(VARIABLE).ok()?, job_id, rank)
    }

    fn encode(&self, rank: u32) -> String {
        let v1::Job { id, token, permit, .. } = &self.0;
        let parts = Vec::from_iter(part_of(&self.0, rank).cloned());
        hex::encode(
            v1::Job { id: *id, token: *token, parts, permit: permit.clone(), ..Default::default() }.encode_to_vec(),
        )
    }
}

fn decode(text: &str, job_id: u64, rank: u32) -> Option<Source> {
    let job = v1::Job::decode(hex::decode(text).ok()?.as_slice()).ok().filter(|job| job.id == job_id)?;
    let part = part_of(&job, rank)?;
    Some(Source {
        job_id,
        token: job.token,
        node: part.node.clone(),
        address: part.address.clone(),
        permit: job.permit.clone(),
        shard: None,
        removed_paths: Vec::new(),
        log_end: None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_handed_over_serves_only_its_job_and_node() {
        let part =
            |node: &str, first_rank| v1::PlacedPart { node: node.into(), first_rank, ranks: 2, ..Default::default() };
        let access =
            StepAccess(v1::Job { id: 17, token: 5, parts: vec![part("a", 0), part("b", 2)], ..Default::default() });
        let text = access.encode(3);
        let found = |job_id, rank| decode(&text, job_id, rank).map(|source| (source.token, source.node));
        assert_eq!(found(17, 3), Some((5, "b".to_owned())));
        assert_eq!([found(17, 0), found(18, 3)], [None, None]);
        assert!(decode("not hexadecimal", 17, 3).is_none());
    }
}
