//! Which jobs are chosen by options such as `--account` and `--nodelist`.

use nix::unistd::{Uid, User};

use super::job_view::SlurmJob;
use crate::error::SlurmError;
use crate::options::getopt::Line;

/// Most nodes of `--nodelist`.
const MAX_HOSTLIST_NODES: usize = 100_000;

/// The accepted values, and the job field to match. An empty list accepts all.
pub type Filter = (Vec<String>, fn(&SlurmJob) -> String);

pub fn passes((wanted, of): &Filter, seen: &SlurmJob) -> bool {
    // A job may have several partitions.
    wanted.is_empty() || of(seen).split(',').any(|its| wanted.iter().any(|wanted| wanted == its))
}

/// The users of `--user` and `--uid`, who may be named by the numbers of their accounts.
pub fn users(line: &Line) -> Vec<String> {
    let by_name = |named: String| {
        let known = named.parse().ok().and_then(|uid| User::from_uid(Uid::from_raw(uid)).ok()?);
        known.map_or(named, |user| user.name)
    };
    line.list("user").into_iter().chain(line.list("uid")).map(by_name).collect()
}

/// The nodes of `--nodelist`.
pub fn nodes(line: &Line) -> Result<Vec<String>, SlurmError> {
    let named = line.value("nodelist").unwrap_or_default();
    vocabulary::hostlist::expand(named, MAX_HOSTLIST_NODES)
        .ok_or_else(|| SlurmError::new(format!("'{named}' invalid entry for --nodelist")))
}

/// Whether a job is, or was, on one of these nodes; none = any.
pub fn is_on(seen: &SlurmJob, nodes: &[String]) -> bool {
    nodes.is_empty() || seen.nodes().iter().any(|its| nodes.iter().any(|named| named == its))
}
