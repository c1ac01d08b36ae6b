//! The rules of `ares rm`: when files are in use, and which files of an attempt have been removed.

use std::collections::BTreeSet;

use vocabulary::checkpoint::is_checkpoint_path;
use vocabulary::removal::{EVERYTHING, is_everything, is_removed};

use crate::command::{Code, Rejection, RemoveFiles};
use crate::id::{JobId, Token};
use crate::record::{CheckpointSet, CheckpointVersion, Holds, Job, Removal};
use crate::state::State;
use crate::text::clip;

const MAX_PATHS: usize = 256;
/// Of all recorded removals that name one job or array.
const MAX_RECORDED_PATHS: usize = 1_000;
const MAX_RANGES: usize = 1_000;

impl RemoveFiles {
    /// Whether this removes all that the earlier removal did.
    pub(crate) fn supersedes(&self, earlier: &Removal) -> bool {
        let has_range = |(first, last): &(JobId, JobId)| self.jobs.iter().any(|own| own.0 <= *first && *last <= own.1);
        is_everything(&self.paths) && earlier.jobs.iter().all(has_range)
    }

    /// Whether no file of this version is left.
    pub(crate) fn empties(&self, set: &CheckpointSet, version: &CheckpointVersion) -> bool {
        let directory = version.persist.map(|_| if set.persist.is_empty() { EVERYTHING } else { set.persist.as_str() });
        let recorded = Some(version.path.as_str()).filter(|path| !path.is_empty());
        directory.into_iter().chain(recorded).all(|root| is_removed(&self.paths, root))
    }
}

impl State {
    /// The recorded removals that name this job or array, oldest first.
    pub(crate) fn removals_naming(&self, subject: JobId) -> impl Iterator<Item = (Token, &Removal)> {
        let keys = self.index.removals.range((subject, Token(0))..=(subject, Token(u64::MAX)));
        keys.filter_map(|(_, token)| Some((*token, self.removals.get(token)?)))
    }

    /// The removals of the job's files, including those that name its array.
    pub fn removals_of(&self, id: JobId, job: &Job) -> impl Iterator<Item = (Token, &Removal)> + use<'_> {
        let subjects = job.element().map(|element| element.array).into_iter().chain([id]);
        subjects.flat_map(|subject| self.removals_naming(subject)).filter(move |(_, removal)| removal.has_job(id))
    }

    /// The paths that have been removed from the files of this attempt of the job.
    pub fn removed_paths(&self, id: JobId, job: &Job, attempt: Token) -> BTreeSet<String> {
        let later = self.removals_of(id, job).filter(|(token, _)| *token > attempt);
        later.flat_map(|(_, removal)| removal.paths.iter().cloned()).collect()
    }

    /// The token of the newest removal; 0 if there is none.
    pub fn last_removal(&self) -> Token {
        self.removals.iter().next_back().map_or(Token(0), |(token, _)| *token)
    }

    /// The checkpoint sets and the pins of the jobs that the command names.
    pub fn sets_to_remove<'a>(&'a self, remove: &'a RemoveFiles) -> impl Iterator<Item = (JobId, &'a CheckpointSet)> {
        remove.jobs.iter().flat_map(|&(first, last)| {
            self.checkpoints.range(first..=last).map(|(id, set)| (*id, set)).chain(self.pins_of(first, last))
        })
    }

    /// Refuses a removal that is malformed, not the actor's to make, or of files that are in use.
    pub fn check_removal(&self, actor: &str, remove: &RemoveFiles) -> Result<(), Rejection> {
        self.check_removal_fields(remove)?;
        if actor != remove.owner && !self.manages(actor, remove.tenant) {
            return Err(Rejection::new(Code::NotOwner, format!("the job is {}'s, not {actor}'s", remove.owner)));
        }
        let in_use = |detail: String| Err(Rejection::new(Code::Conflict, detail));
        for &(first, last) in &remove.jobs {
            for (id, job) in self.jobs.range(first..=last) {
                if let Some(reason) = self.use_by_job(*id, &job.value) {
                    return in_use(format!("job {id} {reason}"));
                }
            }
            if let Some((source, reader)) = self.first_reader(first, last, Some(&remove.owner)) {
                return in_use(format!("{reader} has files of job {source} as its input"));
            }
        }
        for (id, set) in self.sets_to_remove(remove).filter(|(_, set)| set.pin.is_none()) {
            if !self.jobs.contains(&id) && self.may_still_run(id) && !self.is_held_unstarted(id) {
                return in_use(format!("job {id} has not ended: cancel it or hold it first"));
            }
            let dropped = set.pending_exit().filter(|version| remove.empties(set, version));
            if let Some(heir) = dropped.and_then(|version| self.other_job_awaiting(id, version)) {
                return in_use(format!(
                    "the files of job {id} are still being saved for job {heir}: try again shortly"
                ));
            }
        }
        Ok(())
    }

    fn check_removal_fields(&self, remove: &RemoveFiles) -> Result<(), Rejection> {
        let invalid = |detail: String| Err(Rejection::new(Code::InvalidSpec, detail));
        if !(1..=MAX_PATHS).contains(&remove.paths.len()) {
            return invalid(format!("{} paths; name 1 to {MAX_PATHS}", remove.paths.len()));
        }
        if let Some(path) = remove.paths.iter().find(|path| !is_checkpoint_path(path)) {
            return invalid(format!("{:?} is not a relative path in the job's own directory", clip(path)));
        }
        let is_valid = |(first, last): &(JobId, JobId)| remove.subject <= *first && first <= last;
        if !(1..=MAX_RANGES).contains(&remove.jobs.len()) || !remove.jobs.iter().all(is_valid) {
            return invalid(format!("name 1 to {MAX_RANGES} ranges of the array's tasks"));
        }
        if let Some((_, last)) = remove.jobs.iter().find(|(_, last)| last.0 >= self.meta.next_job) {
            return Err(Rejection::new(Code::NotFound, format!("there is no job {last}")));
        }
        let kept = self.removals_naming(remove.subject).filter(|(_, earlier)| !remove.supersedes(earlier));
        if kept.map(|(_, earlier)| earlier.paths.len()).sum::<usize>() + remove.paths.len() > MAX_RECORDED_PATHS {
            let detail = format!(
                "at most {MAX_RECORDED_PATHS} paths can be removed from job {}; all of its files still can",
                remove.subject
            );
            return Err(Rejection::new(Code::Limit, detail));
        }
        Ok(())
    }

    /// Why the job itself may read or write its files.
    fn use_by_job(&self, id: JobId, job: &Job) -> Option<&'static str> {
        let Holds { user, launch, orphan, restore, away, .. } = job.holds;
        let is_held = user || launch || self.array_of(job).is_some_and(|array| array.holds.user);
        if self.lease_of(id).is_some() {
            Some("is running: cancel it, or wait for its end")
        } else if job.ended.is_some() {
            None
        } else if orphan || restore || away {
            Some("may still be running")
        } else {
            (!is_held).then_some("has not ended: cancel it or hold it first")
        }
    }

    /// A resubmission shares a version that is still being captured from the original's work directories.
    fn other_job_awaiting(&self, job: JobId, version: &CheckpointVersion) -> Option<JobId> {
        let nodes = version.shards.iter().filter_map(|shard| shard.target);
        let mut sets = nodes.flat_map(|node| self.checkpoints_on(node));
        let is_heir =
            |other: JobId, set: &CheckpointSet| other != job && set.pin.is_none() && set.get(version.id).is_some();
        sets.find(|(other, set)| is_heir(*other, set)).map(|(other, _)| other)
    }
}
