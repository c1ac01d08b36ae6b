//! Jobs that are run again together wait for each other as the old ones did. They also wait for parents that have not ended.

use api_model::request::{Dependency, job_inputs};
use api_model::sweep::reruns;
use proto::{Client, v1};

use super::OriginalJob;
use crate::array::nth_of;
use crate::connect::calls::known;
use crate::exit::Failure;

/// A job that an old one waited for.
#[derive(Clone, Debug)]
pub struct Parent {
    pub after: v1::After,
    /// Its own ID, or of a task that of its array, and then those of its reruns.
    ids: Vec<u64>,
    /// Of a task.
    index: Option<u32>,
    /// It is a server, or an input implies it, so the new job keeps it.
    pub is_kept: bool,
    /// It has not ended, so the new job would run too early without it.
    pub is_awaited: bool,
}

/// A new job, and which tasks it has if it is an array.
pub struct ResubmittedJob {
    pub of: u64,
    pub id: u64,
    pub tasks: Vec<v1::IndexRange>,
    /// It is an ordinary job for its one task.
    pub is_lone: bool,
}

impl Parent {
    /// Whether it is run again with this job.
    pub fn is(&self, old: &OriginalJob) -> bool {
        let has_task = |index| old.tasks.is_empty() || nth_of(&old.tasks, index).is_some();
        self.ids.contains(&old.id) && self.index.is_none_or(has_task)
    }

    /// Maps this dependency to the resubmitted jobs. `own`: the dependent job's tasks.
    pub fn among(&self, news: &[ResubmittedJob], own: &[v1::IndexRange]) -> Vec<v1::After> {
        let id = |new: &ResubmittedJob| match self.index {
            Some(index) if !new.tasks.is_empty() => {
                nth_of(&new.tasks, index).map(|nth| if new.is_lone { new.id } else { new.id + 1 + u64::from(nth) })
            }
            _ => Some(new.id),
        };
        let after = |new: &ResubmittedJob| {
            // Only arrays with the same indexes go task by task.
            let differs = self.index.is_none() && !own.is_empty() && !new.tasks.is_empty() && new.tasks != own;
            let kind = if differs && self.after.kind == "aftercorr" { "afterok" } else { &self.after.kind };
            Some(v1::After { kind: kind.to_owned(), job_id: id(new)?, ..self.after })
        };
        news.iter().filter(|new| self.ids.contains(&new.of)).filter_map(after).collect()
    }
}

/// `is_replaced`: the user has given `--after`.
pub async fn parents(client: &Client, job_id: u64, is_replaced: bool) -> Result<Vec<Parent>, Failure> {
    let look = async |job_id| client.get_job(v1::GetJobRequest::of_sweep(job_id)).await;
    let job = look(job_id).await.map_err(|error| known(error, job_id))?;
    let mut parents = Vec::new();
    let spec = job.spec.unwrap_or_default();
    let inputs = spec.body.unwrap_or_default().inputs;
    for after in spec.after {
        let is_kept = after.kind == Dependency::READY
            || inputs.iter().any(|input| job_inputs::awaited_job(input) == after.job_id);
        let found = look(after.job_id).await;
        // Task by task, the state of the whole array says nothing.
        let is_unfinished = after.kind != "aftercorr" && found.as_ref().is_ok_and(|parent| parent.result.is_none());
        let is_awaited = is_unfinished && !is_kept && !is_replaced;
        let (whole, index) = match found {
            Ok(task) if task.array_job_id != 0 => (look(task.array_job_id).await?, Some(task.array_index)),
            Ok(job) => (job, None),
            Err(error) if error.reason() != proto::reason::NOT_FOUND.name => return Err(error.into()),
            Err(_) => (v1::Job { id: after.job_id, ..Default::default() }, None),
        };
        let has_task = |rerun: &&v1::Rerun| index.is_none_or(|index| nth_of(&rerun.indexes, index).is_some());
        let ids = [whole.id].into_iter().chain(reruns(&whole).iter().filter(has_task).map(|rerun| rerun.job_id));
        parents.push(Parent { after, ids: ids.collect(), index, is_kept, is_awaited });
    }
    Ok(parents)
}

/// Takes out the first job that waited for none of the others.
pub fn next<'a>(left: &mut Vec<(&'a OriginalJob, Vec<Parent>)>) -> Option<(&'a OriginalJob, Vec<Parent>)> {
    let is_left = |parent: &Parent| left.iter().any(|(old, _)| parent.is(old));
    let at = left.iter().position(|(_, parents)| !parents.iter().any(is_left)).unwrap_or_default();
    (!left.is_empty()).then(|| left.remove(at))
}

/// `afterok:12,afterany:13`.
pub fn format_dependencies(after: &[v1::After]) -> String {
    after.iter().map(crate::output::humanize::parent).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dependencies_are_remapped_to_the_resubmitted_jobs_and_tasks() {
        let tasks = |first, last| vec![v1::IndexRange { first, last }];
        let news = [
            ResubmittedJob { of: 17, id: 90, tasks: tasks(4, 6), is_lone: false },
            ResubmittedJob { of: 17, id: 94, tasks: tasks(9, 9), is_lone: false },
        ];
        let waits = |id, index| {
            format_dependencies(
                &Parent {
                    after: v1::After { kind: "afterok".into(), job_id: 1, delay_ms: 0 },
                    ids: vec![id],
                    index,
                    is_kept: false,
                    is_awaited: false,
                }
                .among(&news, &[]),
            )
        };
        assert_eq!(waits(17, None), "afterok:90,afterok:94");
        assert_eq!(waits(17, Some(5)), "afterok:92");
        assert_eq!([waits(17, Some(7)), waits(16, None)], ["", ""]);
        let each = Parent {
            after: v1::After { kind: "aftercorr".into(), job_id: 17, delay_ms: 0 },
            ids: vec![17],
            index: None,
            is_kept: false,
            is_awaited: false,
        };
        let waits = |own: &[v1::IndexRange]| format_dependencies(&each.among(&news[..1], own));
        assert_eq!([waits(&tasks(4, 6)), waits(&tasks(4, 7))], ["aftercorr:90", "afterok:90"]);
    }
}
