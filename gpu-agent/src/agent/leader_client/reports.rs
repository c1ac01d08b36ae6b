//! Sends reports and registrations. They carry the ages of starts and exits, so each retry adds the elapsed time. An
//! exit is sent only after the attempt's last checkpoint.

use std::time::Duration;

use proto::client::MAX_MESSAGE;
use proto::v1::agents_client::AgentsClient;
use proto::v1::report_item::What;
use proto::{Client, Error, v1};
use tokio::time::{Instant, timeout_at};

use super::checkpoint_relay::CheckpointRelay;
use crate::agent::core::finished::{add_elapsed, age_exits, age_finished};
use crate::clock::boot_ms;

/// The check must not hold up the next job for long. Without a result, the attempt counts as having left files.
const FILE_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

pub async fn report(
    client: &Client,
    checkpoints: &CheckpointRelay,
    mut request: v1::ReportRequest,
) -> Result<v1::ReportReply, Error> {
    let made = boot_ms();
    let ends = request.items.iter().filter(|item| matches!(item.what, Some(What::Exited(_) | What::Released(_))));
    checkpoints.flush(client, ends.map(|item| item.token).collect()).await?;
    note_left_files(checkpoints, request.items.iter_mut().filter_map(End::of_item).collect()).await;
    let call = client.leader_call(|transport| {
        let (mut request, passed) = (request.clone(), boot_ms().saturating_sub(made));
        for what in request.items.iter_mut().filter_map(|item| item.what.as_mut()) {
            match what {
                What::Started(started) => add_elapsed(&mut started.started_ago_ms, passed),
                What::Exited(exited) => age_exits(&mut exited.exits, passed),
                _ => {}
            }
        }
        async move { AgentsClient::new(transport).max_decoding_message_size(MAX_MESSAGE).report(request).await }
    });
    call.await
}

/// The end of an attempt on this node, in a message.
struct End<'a> {
    token: u64,
    has_succeeded: bool,
    consumed: &'a mut Option<v1::Consumption>,
}

impl<'a> End<'a> {
    fn new(token: u64, exits: &[v1::RankExit], consumed: &'a mut Option<v1::Consumption>) -> Self {
        let is_success =
            |rank: &v1::RankExit| rank.cause == "OWN" && rank.exit.unwrap_or_default() == v1::Exit::default();
        Self { token, has_succeeded: !exits.is_empty() && exits.iter().all(is_success), consumed }
    }

    fn of_item(item: &'a mut v1::ReportItem) -> Option<Self> {
        match item.what.as_mut()? {
            What::Exited(exited) if exited.released => Some(Self::new(item.token, &exited.exits, &mut exited.consumed)),
            What::Released(released) => Some(Self::new(item.token, &[], &mut released.consumed)),
            _ => None,
        }
    }
}

/// Marks the ends of attempts whose job may restart, and that wrote files which no version has.
async fn note_left_files(checkpoints: &CheckpointRelay, ends: Vec<End<'_>>) {
    let deadline = Instant::now() + FILE_CHECK_TIMEOUT;
    let checks = ends.into_iter().map(|end| async move {
        let check = checkpoints.managed.has_left_files(end.token, end.has_succeeded);
        if timeout_at(deadline, check).await.unwrap_or(true) {
            end.consumed.get_or_insert_default().left_files = true;
        }
    });
    futures::future::join_all(checks).await;
}

pub async fn register(
    client: &Client,
    checkpoints: &CheckpointRelay,
    mut request: v1::RegisterRequest,
    made: u64,
) -> Result<v1::RegisterReply, Error> {
    checkpoints.managed.report_copies().await;
    let ended = request.finished.iter().map(|part| part.token).chain(request.dead.iter().copied());
    checkpoints.flush(client, ended.collect()).await?;
    let ends = request.finished.iter_mut().map(|part| End::new(part.token, &part.exits, &mut part.consumed));
    note_left_files(checkpoints, ends.collect()).await;
    let call = client.leader_call(|transport| {
        let (mut request, passed) = (request.clone(), boot_ms().saturating_sub(made));
        request.running.iter_mut().for_each(|part| add_elapsed(&mut part.started_ago_ms, passed));
        request.finished.iter_mut().for_each(|part| age_finished(part, passed));
        async move { AgentsClient::new(transport).max_decoding_message_size(MAX_MESSAGE).register(request).await }
    });
    call.await
}
