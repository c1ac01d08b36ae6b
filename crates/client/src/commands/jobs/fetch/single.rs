//! Fetches from one job, and says where else to look for what is missing.

use std::path::Path;
use std::process::ExitCode;

use proto::v1;

use super::download::{self, Event};
use super::nodes::Nodes;
use super::{Copies, Fetch, listed, working_directory};
use crate::agents::source::{OutputSelector, Source, source};
use crate::array::label;
use crate::exit::{Failure, NOT_FOUND, Outcome, sentence};
use crate::output::progress::Progress;

/// How many earlier attempts are searched for a missing file.
const MAX_SEARCHED_ATTEMPTS: usize = 5;

pub(super) async fn run(fetch: &Fetch, job: &v1::Job) -> Outcome {
    let (nodes, remarks) = fetch.nodes(job).await?;
    remarks.iter().for_each(|remark| eprintln!("{remark}"));
    if fetch.wanted.is_empty() {
        return list(fetch, job, &nodes).await;
    }
    let (mut copies, mut progress) = (Copies::new(fetch.format), Progress::new());
    let mut report = |event: Event<'_>| match event {
        Event::Progress(text) => progress.now_and_then(text),
        Event::Copied { path, bytes } => copies.add(&path, bytes),
        Event::Remark(remark) => eprintln!("{remark}"),
    };
    let client = &fetch.follower.client;
    let downloaded = download::download(client, &nodes, &fetch.wanted, &fetch.to, fetch.force, &mut report).await;
    let downloaded = fetch.check_complete(job, &nodes, downloaded);
    copies.finish(downloaded.is_err());
    match downloaded {
        Err(failure @ Failure { code: NOT_FOUND, .. }) if failure.advice.is_empty() => {
            let advice = elsewhere(fetch, job, &nodes.first).await;
            let has_upload = job.spec.iter().flat_map(|spec| &spec.body).any(|body| body.upload.is_some());
            let note = if has_upload { "; uploaded files are not results unless the job changed them" } else { "" };
            Err(failure.advise(advice.unwrap_or_else(|| format!("ares fetch {} lists its files{note}", label(job)))))
        }
        downloaded => downloaded.map(|()| ExitCode::SUCCESS),
    }
}

async fn list(fetch: &Fetch, job: &v1::Job, nodes: &Nodes) -> Outcome {
    let listing = nodes.list(&fetch.follower.client, Path::new("")).await;
    if listing.files.is_empty() {
        if let Some(failure) = listing.failure {
            return Err(failure);
        }
        let hint = elsewhere(fetch, job, &nodes.first).await.map(|hint| format!(" {}.", sentence(&hint)));
        let place = if nodes.others.is_empty() { nodes.first.node.as_str() } else { "any node" };
        let hint = hint.unwrap_or_default();
        eprintln!("Job {} left no files in its own directory on {place}.{hint}", job.id);
    }
    // What could be read is listed in spite of a failure.
    fetch.print_listing(listed(Path::new(""), &listing));
    listing.remarks.iter().for_each(|remark| eprintln!("{remark}"));
    listing.failure.map_or(Ok(ExitCode::SUCCESS), Err)
}

/// Where the files may be that `searched` lacks.
async fn elsewhere(fetch: &Fetch, job: &v1::Job, searched: &Source) -> Option<String> {
    let others = job.attempts.iter().rev().filter(|past| past.token != searched.token && past.started_clock_ms > 0);
    for attempt in others.take(MAX_SEARCHED_ATTEMPTS).map(|past| past.attempt) {
        let which = OutputSelector { attempt: Some(attempt), ..fetch.which };
        let Ok(Some(source)) = source(&fetch.follower, job, which).await else { continue };
        let timeout = crate::agents::output_location::AGENT_TIMEOUT * 3;
        if tokio::time::timeout(timeout, has_all(fetch, &Nodes::single(source))).await == Ok(true) {
            let what = if fetch.wanted.is_empty() { "files" } else { "it" };
            return Some(format!("attempt {attempt} has {what}: use --attempt {attempt}"));
        }
    }
    working_directory(job)
}

/// Whether the attempt has all that is wanted or, for a listing, anything.
async fn has_all(fetch: &Fetch, nodes: &Nodes) -> bool {
    let client = &fetch.follower.client;
    let mut paths = Vec::new();
    for wanted in &fetch.wanted {
        let Ok(transfers) = download::expand(client, nodes, wanted).await else { return false };
        paths.extend(transfers.into_iter().next().map(|transfer| transfer.path));
    }
    paths.extend(fetch.wanted.is_empty().then(Default::default));
    for path in paths {
        if nodes.list(client, &path).await.files.is_empty() {
            return false;
        }
    }
    true
}
