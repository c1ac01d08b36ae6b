//! A job's attachments: its batch script, its sweep item, and the name patterns of its output files.

use std::path::{Path, PathBuf};

use job_runtime::output_pattern::{expand_pattern, pattern_letters};
use job_runtime::sweep_item::Item;
use proto::v1;

use crate::ipc::record::{Attachments, Sink};

/// The fallback for a script whose name is not a valid file name.
const SCRIPT: &str = "script";
const MAX_NAME_BYTES: usize = 255;

/// The script that came with the command, and the name of its file.
pub fn script(body: &v1::JobBody) -> Option<(&str, &str)> {
    let text = body.attached.as_ref().map(|attached| attached.script.as_str()).filter(|text| !text.is_empty())?;
    let name = body.argv.first().and_then(|word| word.rsplit('/').next()).unwrap_or_default();
    let is_name = !["", ".", ".."].contains(&name) && name.len() <= MAX_NAME_BYTES;
    Some((if is_name { name } else { SCRIPT }, text))
}

pub fn item(body: &v1::JobBody) -> Option<Item> {
    let attached = body.attached.as_ref().filter(|attached| !attached.items.is_empty())?;
    Some(Item::read(&attached.items, attached.json_items))
}

/// Whether a rank only holds its node for the job's steps.
fn only_holds(body: &v1::JobBody, rank: u32) -> bool {
    rank > 0 && body.attached.as_ref().is_some_and(|attached| attached.once)
}

/// The command of a rank. `script`: the file of the script on this node, if one came along.
pub fn command(body: &v1::JobBody, script: Option<&Path>, rank: u32) -> Vec<String> {
    if only_holds(body, rank) {
        return ["sleep", "infinity"].map(str::to_owned).to_vec();
    }
    let mut argv = body.argv.clone();
    if let (Some(script), Some(program)) = (script, argv.first_mut()) {
        *program = script.display().to_string();
    }
    argv.extend(item(body).into_iter().flat_map(|item| item.words));
    argv
}

/// Whether this rank has a terminal.
pub fn has_terminal(body: &v1::JobBody, rank: u32) -> bool {
    body.terminal && rank == 0
}

/// The attachments for one rank's spec. `node` is this node's name.
pub fn for_rank(
    lease: &v1::DesiredLease,
    body: &v1::JobBody,
    script: Option<PathBuf>,
    node: &str,
    rank: u32,
) -> Attachments {
    let torchrun_defaults = super::torchrun::applies(lease, body);
    let Some(attached) = body.attached.as_ref().filter(|_| !only_holds(body, rank)) else {
        return Attachments { torchrun_defaults, ..Attachments::default() };
    };
    let sink = |pattern: &str| {
        let letters = pattern_letters(pattern);
        let has = |wanted: &[char]| letters.contains(wanted);
        // Terminal output is never redirected. A file name that all nodes share is used only by the first, since nodes
        // would overwrite each other's lines on a network file system.
        if pattern.is_empty() || has_terminal(body, rank) || lease.node_rank > 0 && !has(&['N', 'n', 't']) {
            return None;
        }
        let has_one_writer = (lease.ranks <= 1 || has(&['t'])) && (lease.array_job_id == 0 || has(&['j', 'J', 'a']));
        Some(Sink {
            path: expand_path(pattern, lease, body, node, rank)?,
            replaces: has_one_writer && lease.attempt <= 1 && !attached.appends,
        })
    };
    let stdout = sink(&attached.stdout);
    let stderr = if attached.stderr.is_empty() { stdout.clone() } else { sink(&attached.stderr) };
    Attachments { script: script.unwrap_or_default(), stdout, stderr, torchrun_defaults }
}

/// Fills in placeholders such as `%j`. `None` for an empty or invalid pattern.
pub fn expand_path(
    pattern: &str,
    lease: &v1::DesiredLease,
    body: &v1::JobBody,
    node: &str,
    rank: u32,
) -> Option<PathBuf> {
    // A partner's job may write into a directory of its home, where this cluster's id is that of another job.
    let job = if lease.home_job_id == 0 { lease.job_id } else { lease.home_job_id };
    let array = if lease.array_job_id == 0 { job } else { lease.array_job_id };
    let value = |letter| {
        Some(match letter {
            'j' | 'J' => job.to_string(),
            'A' => array.to_string(),
            'a' => lease.task_index.to_string(),
            'N' => flat(node),
            'n' => lease.node_rank.to_string(),
            't' => rank.to_string(),
            'x' => flat(&body.name),
            'u' => flat(&body.user),
            _ => return None,
        })
    };
    expand_pattern(pattern, value).ok().filter(|path| !path.is_empty()).map(PathBuf::from)
}

/// A value that adds no directory to a path.
fn flat(text: &str) -> String {
    text.replace('/', "_")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn body(attached: v1::Attached) -> v1::JobBody {
        let argv = vec!["dir/job.sh".to_owned(), "a".to_owned()];
        v1::JobBody { argv, attached: Some(attached), name: "a/b".into(), user: "ann".into(), ..Default::default() }
    }

    #[test]
    fn a_script_runs_by_path_with_its_sweep_item_as_arguments() {
        let items = "--lr 'a b'".to_owned();
        let body = body(v1::Attached { script: "#!/bin/sh\n".into(), items, ..Default::default() });
        assert_eq!(script(&body), Some(("job.sh", "#!/bin/sh\n")));
        assert_eq!(command(&body, Some(Path::new("/s/job.sh")), 1), ["/s/job.sh", "a", "--lr", "a b"]);
        assert_eq!(item(&body).map(|item| item.text).as_deref(), Some("--lr 'a b'"));
        let odd = v1::JobBody { argv: vec!["..".into()], ..body };
        assert_eq!(script(&odd).map(|(name, _)| name), Some("script"));
        assert_eq!(script(&v1::JobBody::default()), None);
    }

    #[test]
    fn a_run_once_job_runs_on_rank_0_and_sleeps_on_the_others() {
        let body = body(v1::Attached { once: true, stdout: "/o/%t".into(), ..Default::default() });
        let of = |rank| {
            let sinks = for_rank(&v1::DesiredLease::default(), &body, None, "n1", rank);
            (command(&body, None, rank).join(" "), sinks.stdout.is_some())
        };
        assert_eq!([0, 1].map(of), [("dir/job.sh a".to_owned(), true), ("sleep infinity".to_owned(), false)]);
    }

    #[test]
    fn output_file_patterns_are_expanded_per_rank() {
        let lease = v1::DesiredLease {
            job_id: 19,
            array_job_id: 17,
            task_index: 1,
            attempt: 1,
            ranks: 2,
            node_rank: 1,
            ..Default::default()
        };
        let path = |pattern: &str, lease: &v1::DesiredLease| {
            let body = body(v1::Attached { stdout: pattern.into(), ..Default::default() });
            let attached = for_rank(lease, &body, None, "n/1", 3);
            assert_eq!(attached.stdout, attached.stderr);
            attached.stdout.map(|sink| (sink.path.display().to_string(), sink.replaces))
        };
        let full = path("/o/%A_%a/%j-%4t-%N%n-%x-%u-100%%", &lease);
        assert_eq!(full, Some(("/o/17_1/19-0003-n_11-a_b-ann-100%".to_owned(), true)));
        let guest = v1::DesiredLease { home_job_id: 40, array_job_id: 0, ..lease.clone() };
        assert_eq!(path("/o/%A-%j-%t", &guest), Some(("/o/40-40-3".to_owned(), true)));
        assert_eq!(path("/o/%j", &lease), None, "the first machine has it");
        let first = v1::DesiredLease { node_rank: 0, ..lease };
        assert_eq!(path("/o/%j", &first), Some(("/o/19".to_owned(), false)), "two ranks write it");
        let again = v1::DesiredLease { ranks: 1, attempt: 2, ..first.clone() };
        assert_eq!(path("/o/%j", &again), Some(("/o/19".to_owned(), false)));
        let alone = v1::DesiredLease { ranks: 1, ..first };
        assert_eq!(path("/o/%j", &alone), Some(("/o/19".to_owned(), true)));
        assert_eq!(path("/o/all", &alone), Some(("/o/all".to_owned(), false)), "all tasks write it");
        let on_terminal =
            v1::JobBody { terminal: true, ..body(v1::Attached { stdout: "/o/%t".into(), ..Default::default() }) };
        let has_file = |rank| for_rank(&alone, &on_terminal, None, "n", rank).stdout.is_some();
        assert_eq!([0, 1].map(has_file), [false, true], "the first rank has the terminal");
    }
}
