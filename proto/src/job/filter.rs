//! Job list filters. Clients apply them too, because replicas of earlier releases return all jobs.

use crate::v1::{IdRange, JobFilter};

/// The job attributes that a filter examines.
#[derive(Clone, Debug, Default)]
pub struct Facts<'a> {
    pub id: u64,
    /// The array that the job is a task of; 0 = none.
    pub array: u64,
    pub user: &'a str,
    pub tenant: &'a str,
    pub name: &'a str,
    pub state: &'a str,
    /// An array with tasks that have not started and still may.
    pub has_rest: bool,
    /// Where it runs or ran last, and for a finished job also the nodes of its earlier attempts.
    pub nodes: Vec<&'a str>,
    /// 0 = it has not ended.
    pub ended_unix_ms: i64,
    /// Keys and values, as far as the reader sees them.
    pub labels: Vec<(&'a str, &'a str)>,
}

/// The state that an array's remaining tasks are in, whatever its others do.
pub const PENDING: &str = "PENDING";

impl JobFilter {
    pub fn has(&self, job: &Facts<'_>) -> bool {
        let Self {
            users,
            tenants,
            names,
            states,
            nodes,
            since_unix_ms,
            until_unix_ms,
            ids,
            whole,
            labels,
            except_users,
            // Replicas check these on the stored job.
            partitions: _,
            priority_classes: _,
            reservations: _,
            devices: _,
        } = self;
        let is_within = || {
            let ended = job.ended_unix_ms;
            ended == 0 || ended >= *since_unix_ms && (*until_unix_ms == 0 || ended < *until_unix_ms)
        };
        is_one(users, |user| is_like(job.user, user))
            && except_users.iter().all(|user| user != job.user)
            && is_one(tenants, |tenant| tenant == job.tenant)
            && is_one(names, |name| is_like(job.name, name))
            && is_one(states, |state| state == job.state || job.has_rest && state == PENDING)
            && is_one(nodes, |node| job.nodes.contains(&node.as_str()))
            && is_one(ids, |range| has_id(range, job.id) || has_id(range, job.array))
            && labels.iter().all(|label| has_label(&job.labels, label))
            && is_within()
            && !(*whole && job.array != 0)
    }
}

fn has_label(labels: &[(&str, &str)], wanted: &str) -> bool {
    let (key, pattern) = wanted.split_once('=').unwrap_or((wanted, "*"));
    labels.iter().any(|(its, value)| *its == key && is_like(value, pattern))
}

fn has_id(range: &IdRange, id: u64) -> bool {
    id != 0 && (range.first..=range.last).contains(&id)
}

fn is_one<T>(wanted: &[T], is_it: impl Fn(&T) -> bool) -> bool {
    wanted.is_empty() || wanted.iter().any(is_it)
}

/// Whether a name is of this form, in which `*` stands for any text.
pub fn is_like(name: &str, pattern: &str) -> bool {
    let Some((first, rest)) = pattern.split_once('*') else { return name == pattern };
    let Some(mut left) = name.strip_prefix(first) else { return false };
    let (inner, last) = rest.rsplit_once('*').unwrap_or(("", rest));
    for part in inner.split('*') {
        let Some(at) = left.find(part) else { return false };
        left = &left[at + part.len()..];
    }
    left.ends_with(last)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_matches_only_if_every_set_filter_field_matches() {
        let job = Facts {
            id: 20,
            array: 17,
            user: "ann",
            tenant: "lab",
            name: "train-7",
            state: "RUNNING",
            nodes: vec!["n1", "n2"],
            labels: vec![("run", "a=7"), ("stage", "fit")],
            ..Facts::default()
        };
        let texts = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect::<Vec<_>>();
        let ids = |first, last| vec![IdRange { first, last }];
        for (filter, wanted) in [
            (JobFilter::default(), true),
            (JobFilter { users: texts(&["bob", "a*"]), names: texts(&["train*"]), ..Default::default() }, true),
            (JobFilter { users: texts(&["bob"]), ..Default::default() }, false),
            (JobFilter { nodes: texts(&["n2"]), states: texts(&["RUNNING"]), ..Default::default() }, true),
            (JobFilter { nodes: texts(&["n3"]), ..Default::default() }, false),
            (JobFilter { states: texts(&[PENDING]), ..Default::default() }, false),
            (JobFilter { tenants: texts(&["other"]), ..Default::default() }, false),
            (JobFilter { ids: ids(17, 17), ..Default::default() }, true),
            (JobFilter { ids: ids(0, 16), ..Default::default() }, false),
            (JobFilter { labels: texts(&["run=a=*", "stage"]), ..Default::default() }, true),
            (JobFilter { labels: texts(&["run", "stage=eval"]), ..Default::default() }, false),
            (JobFilter { except_users: texts(&["ann"]), ..Default::default() }, false),
            (JobFilter { whole: true, ..Default::default() }, false),
            (JobFilter { since_unix_ms: 9, ..Default::default() }, true),
        ] {
            assert_eq!(filter.has(&job), wanted, "{filter:?}");
        }
        let rest = Facts { has_rest: true, ..job };
        assert!(JobFilter { states: texts(&[PENDING]), ..Default::default() }.has(&rest));
        let window = JobFilter { since_unix_ms: 5, until_unix_ms: 9, ..Default::default() };
        let ended = |ended_unix_ms| window.has(&Facts { ended_unix_ms, ..Facts::default() });
        assert_eq!([4, 5, 8, 9].map(ended), [false, true, true, false]);
    }

    #[test]
    fn a_star_in_a_pattern_matches_any_text() {
        for (name, pattern, wanted) in [
            ("abc", "abc", true),
            ("abc", "ab", false),
            ("abc", "*", true),
            ("abc", "a*c", true),
            ("abab", "*ab", true),
            ("abc", "*b*", true),
            ("abc", "a*b*c*", true),
            ("abc", "*c*b*", false),
            ("aa", "a*a*a", false),
        ] {
            assert_eq!(is_like(name, pattern), wanted, "{name} {pattern}");
        }
    }
}
