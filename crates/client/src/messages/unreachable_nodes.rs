//! Jobs on silent nodes: it is not known whether they still run, which the state RUNNING alone would hide.

use proto::{Client, v1};
use vocabulary::NodeState;

use super::partners::{SilentNodes, silent_partners};
use crate::connect::calls::machines_of;
use crate::output::humanize::span;

/// These jobs' silent nodes, including all nodes of a silent partner.
pub async fn machines(client: &Client, jobs: &[v1::Job]) -> SilentNodes {
    let mut silent = silent(&machines_of(client, jobs).await);
    if jobs.iter().any(|job| job.lent.is_some() && !job.parts.is_empty()) {
        silent.extend(of_partners(jobs, &silent_partners(client).await));
    }
    silent
}

fn of_partners(jobs: &[v1::Job], partners: &SilentNodes) -> SilentNodes {
    let silent = jobs.iter().filter_map(|job| Some((job, *partners.get(&job.lent.as_ref()?.cluster)?)));
    silent.flat_map(|(job, heard_ms)| job.parts.iter().map(move |part| (part.node.clone(), heard_ms))).collect()
}

fn silent(nodes: &[v1::Node]) -> SilentNodes {
    let silent = nodes.iter().filter(|node| node.state == NodeState::Silent);
    silent.map(|node| (node.name.clone(), node.heard_ms_ago)).collect()
}

/// Lines of `ares show`: the job's silent nodes, and the remarks of its nodes' agents.
pub async fn lines(client: &Client, job: &v1::Job) -> Vec<(&'static str, String)> {
    let nodes = machines_of(client, std::slice::from_ref(job)).await;
    let is_its = |node: &&v1::Node| job.parts.iter().any(|part| part.node == node.name);
    let remarks = nodes.iter().filter(is_its).filter(|node| !node.remark.is_empty());
    let remarks = remarks.map(|node| ("Node", format!("{}: {}", node.name, node.remark)));
    silence_warnings(job, &silent(&nodes)).into_iter().map(|warning| ("Silent", warning)).chain(remarks).collect()
}

/// The nodes of a job as `ares queue` lists them.
pub fn marked(job: &v1::Job, silent: &SilentNodes) -> String {
    let name = |part: &v1::PlacedPart| match silent.contains_key(&part.node) {
        true => format!("{} (silent)", part.node),
        false => part.node.clone(),
    };
    job.parts.iter().map(name).collect::<Vec<_>>().join(",")
}

/// Warnings about the job's silent nodes, a line each.
fn silence_warnings(job: &v1::Job, silent: &SilentNodes) -> Vec<String> {
    let effect = match job.spec.as_ref().is_some_and(|spec| spec.no_requeue) {
        true => "end the job now; with --no-requeue, it does not restart",
        false => "let the job start elsewhere now",
    };
    let line = |part: &v1::PlacedPart| {
        // A leader knows nothing of the time before its term.
        let since =
            silent.get(&part.node)?.map(|ms| format!(" for at least {}", span(i64::try_from(ms).unwrap_or(i64::MAX))));
        Some(format!(
            "{} has not responded{}: the job may or may not still be running there. If that node is dead, run ares \
             node confirm-dead {} to {effect}.",
            part.node,
            since.unwrap_or_default(),
            part.node
        ))
    };
    job.parts.iter().filter(|part| part.state != "RELEASED").filter_map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn confirm_dead_promises_no_restart_to_a_job_that_is_never_requeued() {
        let promises_restart = |no_requeue| {
            let job = v1::Job {
                spec: Some(v1::JobSpec { no_requeue, ..Default::default() }),
                parts: vec![v1::PlacedPart { node: "n1".to_owned(), ..Default::default() }],
                ..Default::default()
            };
            silence_warnings(&job, &[("n1".to_owned(), None)].into())[0].contains("start elsewhere")
        };
        assert_eq!([false, true].map(promises_restart), [true, false]);
    }

    #[test]
    fn only_nodes_of_an_unresponsive_partner_are_marked_silent() {
        let lent_to = |cluster: &str| v1::Job {
            lent: Some(v1::Lent { cluster: cluster.to_owned(), ..Default::default() }),
            parts: vec![v1::PlacedPart { node: format!("{cluster}/n1"), ..Default::default() }],
            ..Default::default()
        };
        let jobs = [lent_to("berlin"), lent_to("paris")];
        let silent = of_partners(&jobs, &[("berlin".to_owned(), Some(20_000))].into());
        assert_eq!(jobs.map(|job| marked(&job, &silent)), ["berlin/n1 (silent)", "paris/n1"]);
    }
}
