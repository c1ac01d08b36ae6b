//! Jobs by what they have in common, as `ares queue` lists them.

use std::str::FromStr;

use proto::{Client, v1};
use vocabulary::JobState;

use super::job_states::{ended, named, states};
use super::syntax::JobSelector;
use crate::array;
use crate::connect::shown_user;
use crate::exit::Failure;
use crate::values::node_names;

/// Options that choose among jobs.
#[derive(Clone, Debug, Default, PartialEq, clap::Args)]
pub struct Common {
    /// Filter by user; * is a wildcard
    #[arg(long, short = 'u', value_name = "USER", value_delimiter = ',')]
    user: Vec<String>,
    /// Filter by state, such as running, pending or failed
    #[arg(long, value_name = "STATE", value_delimiter = ',')]
    state: Vec<State>,
    /// Filter by job name; * is a wildcard
    #[arg(long, short = 'n', value_name = "NAME", value_delimiter = ',')]
    name: Vec<String>,
    /// Filter by tenant
    #[arg(long, short = 'A', value_name = "TENANT", value_delimiter = ',')]
    tenant: Vec<String>,
    /// Filter by node, such as n1,n2 or gpu[01-04]
    #[arg(long, value_name = "NODE", value_delimiter = ',')]
    node: Vec<String>,
    /// Filter by a label of `ares submit --label`; * is a wildcard in the value. Repeat it to require several
    #[arg(long, value_name = "NAME[=VALUE]", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    label: Vec<String>,
}

impl Common {
    pub fn is_empty(&self) -> bool {
        let Self { user, state, name, tenant, node, label } = self;
        state.is_empty() && [user, name, tenant, node, label].iter().all(|wanted| wanted.is_empty())
    }

    pub fn names_users(&self) -> bool {
        !self.user.is_empty()
    }

    /// Whether `--node` is given without a name, which the cluster would take for any node.
    pub(super) fn has_empty_node_list(&self) -> Result<bool, Failure> {
        Ok(!self.node.is_empty() && node_names("--node", &self.node)?.is_empty())
    }

    /// The same as a cluster takes it.
    pub fn filter(&self) -> Result<v1::JobFilter, Failure> {
        let Self { user, state, name, tenant, node, label: labels } = self.clone();
        let states = state.into_iter().map(|state| state.0.to_string()).collect();
        let nodes = node_names("--node", &node)?;
        Ok(v1::JobFilter { users: user, tenants: tenant, names: name, states, nodes, labels, ..Default::default() })
    }
}

/// Selects jobs to list. Each command defines its own time options.
#[derive(Clone, Debug, Default, PartialEq, clap::Args)]
pub struct Selection {
    /// Show only these jobs: a job or whole array (17), array tasks (17_5 or 17_50-99), a range of jobs (40-60),
    /// `last` for your latest job, or the name of one of your jobs
    #[arg(value_name = "JOB")]
    words: Vec<JobSelector>,
    /// Show only your own jobs
    #[arg(long, conflicts_with = "user")]
    me: bool,
    #[command(flatten)]
    by: Common,
}

/// A value of `--state`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct State(JobState<'static>);

impl FromStr for State {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let word = text.trim().to_ascii_uppercase().replace('-', "_");
        if word == "ALL" {
            return Err("--all lists jobs in all states".to_owned());
        }
        named(&word)
            .map(State)
            .ok_or_else(|| format!("{text:?} is not a job state: use {}", states().collect::<Vec<_>>().join(", ")))
    }
}

/// A filter for the cluster, and the selectors that it cannot express in full.
#[derive(Clone, Debug, Default)]
pub struct JobQuery {
    pub filter: v1::JobFilter,
    words: Vec<JobSelector>,
}

impl Selection {
    /// The caller's jobs, unless `by` names users.
    pub(super) fn own_by_default(words: Vec<JobSelector>, by: Common) -> Self {
        Self { words, me: !by.names_users(), by }
    }

    pub async fn read(&self, client: &Client) -> Result<JobQuery, Failure> {
        let me = if self.me { shown_user(client).await? } else { String::new() };
        let mut words = Vec::new();
        for word in &self.words {
            words.push(word.clone().resolve_alias(client).await?);
        }
        self.chosen(words, me)
    }

    /// `me`: the caller's name in the cluster.
    fn chosen(&self, words: Vec<JobSelector>, me: String) -> Result<JobQuery, Failure> {
        let mut filter = self.by.filter()?;
        filter.users.extend(self.me.then_some(me));
        filter.ids = words.iter().map(JobSelector::ids).collect();
        Ok(JobQuery { filter, words })
    }
}

impl JobQuery {
    /// Limits it to jobs that have ended.
    pub fn only_ended(&mut self) -> Result<(), Failure> {
        let ended = ended();
        let states = &mut self.filter.states;
        if let Some(state) = states.iter().find(|state| !ended.contains(state)) {
            return Err(Failure::usage(format!("a job that is {state} has not ended"))
                .advise("ares queue lists pending and running jobs"));
        }
        if states.is_empty() {
            *states = ended;
        }
        Ok(())
    }

    /// Whether jobs are wanted that have ended.
    pub fn with_ended(&self) -> bool {
        let ended = ended();
        self.filter.since_unix_ms > 0 || self.filter.states.iter().any(|state| ended.contains(state))
    }

    /// Whether each listed job is wanted.
    pub fn takes_all(&self) -> bool {
        self.filter == v1::JobFilter::default()
    }

    /// Whether tasks are selected by their indexes, which only the client can check.
    pub fn names_tasks(&self) -> bool {
        self.words.iter().any(|word| word.indexes().is_some())
    }

    /// The hint for an empty list when `-n 3` was probably meant as a count.
    pub fn count_as_name(&self) -> Option<String> {
        let count = self.filter.names.iter().find_map(|name| name.parse::<u32>().ok().filter(|count| *count > 0))?;
        Some(format!("-n {count} filters by job name; use --limit {count} to limit the number of jobs."))
    }

    /// Whether the selectors name a job that the cluster has listed. Its filter knows only ranges of IDs.
    pub fn names(&self, job: &v1::Job) -> bool {
        self.words.is_empty() || self.words.iter().any(|word| word.has(job))
    }

    /// Whether a running array matches only through its pending tasks.
    pub fn takes_rest_of(&self, job: &v1::Job) -> bool {
        let is_selected = |name: &str| self.filter.states.iter().any(|state| state == name);
        is_selected(JobState::Pending.name()) && !is_selected(&job.state) && !array::unstarted(job).is_empty()
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use proto::filter::Facts;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        of: Selection,
    }

    fn chosen(line: &str) -> JobQuery {
        let words = shlex::split(&format!("queue {line}")).expect("whole quotes");
        let Selection { words, me, by } =
            Line::try_parse_from(words).unwrap_or_else(|error| panic!("{line}: {error}")).of;
        Selection { words: Vec::new(), me, by }.chosen(words, "me".to_owned()).expect("valid names")
    }

    #[test]
    fn only_jobs_that_have_ended_are_listed() {
        let mut chosen = JobQuery::default();
        assert!(chosen.only_ended().is_ok() && chosen.filter.states == ended());
        chosen.filter.states = vec!["RUNNING".to_owned()];
        assert!(chosen.only_ended().is_err_and(|failure| failure.advice.starts_with("ares queue")));
    }

    #[test]
    fn a_job_is_selected_only_if_it_matches_every_filter() {
        let job = v1::Job { id: 17, ..Default::default() };
        let facts = Facts {
            id: 17,
            array: 0,
            user: "ann",
            tenant: "lab",
            name: "train-7",
            state: "RUNNING",
            has_rest: false,
            nodes: vec!["n1"],
            ended_unix_ms: 0,
            labels: Default::default(),
        };
        for (line, wanted) in [
            ("", true),
            ("-u ann,bob", true),
            ("-u bob", false),
            ("--me", false),
            ("--state running", true),
            ("--state PD,R", true),
            ("--state pending", false),
            ("-n train", false),
            ("-n 'train*'", true),
            ("-n '*a*-7' -A lab --node n1,n2", true),
            ("-n 'train*' -A lab --node n2", false),
            ("--node 'n[0,1]'", true),
            ("--node 'n[2-9]'", false),
            ("--tenant other", false),
            ("17", true),
            ("3 10-20 --state running", true),
            ("18 17_3", false),
        ] {
            let chosen = chosen(line);
            assert_eq!(chosen.filter.has(&facts) && chosen.names(&job), wanted, "{line}");
            assert_eq!((chosen.takes_all(), chosen.with_ended()), (line.is_empty(), false), "{line}");
        }
        // Of an array the tasks that run are listed apart.
        let array = v1::Array { ranges: vec![v1::IndexRange { first: 0, last: 2 }], throttle: 0 };
        let spec = v1::JobSpec { array: Some(array), ..Default::default() };
        let progress = v1::ArrayProgress { tasks: 3, left: 1, next_index: 2, open: 2, ..Default::default() };
        let sweep = v1::Job { state: "RUNNING".into(), spec: Some(spec), array: Some(progress), ..Default::default() };
        let facts = Facts { has_rest: true, ..facts };
        for (states, listed, rest) in [("pending", true, true), ("PD,R", true, false), ("failed", false, false)] {
            let chosen = chosen(&format!("--state {states}"));
            assert_eq!((chosen.filter.has(&facts), chosen.takes_rest_of(&sweep)), (listed, rest), "{states}");
        }
        assert!(chosen("--state timed-out").with_ended());
        assert!(chosen("-n 3").count_as_name().is_some_and(|hint| hint.contains("--limit 3 ")));
        assert_eq!([chosen("-n a3"), chosen("3")].map(|chosen| chosen.count_as_name()), [None, None]);
        assert!("all".parse::<State>().is_err_and(|hint| hint.starts_with("--all lists")));
        assert!("busy".parse::<State>().is_err_and(|hint| hint.contains("use pending, starting, running")));
        assert_eq!(ended().join(" "), "SUCCEEDED FAILED CANCELLED TIMED_OUT SKIPPED");
    }
}
