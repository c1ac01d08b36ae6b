//! Recovers a replica's log and state from its directory at the start, and asks the other replicas for what the
//! directory lacks. The steps belong to `log`, `statemachine::storage` and `raft::snapshot::fetch`; this module puts
//! them in order.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::{fs, io};

use proto::v1;
use statemachine::record::LogPosition;
use statemachine::storage::{self, LogBounds, Recovered, Source};
use tokio::sync::oneshot;

use super::options::{Mode, Options, StartError, group_client, internal};
use crate::auth::ca_key;
use crate::data_dir::identity::{DataDir, Identity, Stage};
use crate::data_dir::{LOG_DIR, members_file};
use crate::log::storage::to_id;
use crate::log::{Done, EntryId, Log, LogError};
use crate::raft::snapshot::fetch;
use crate::raft::state::machine::Shared;
use crate::raft::transport::pool::Pool;
use crate::replica::Peer;
use crate::runtime::blocking;

/// Recovers the log and vote first, then the image or a snapshot, and at last, if needed, a snapshot of another
/// replica.
pub async fn recover(
    options: &Options,
    home: &DataDir,
    identity: Identity,
    pool: &Pool,
) -> Result<(Arc<Log>, Arc<Shared>), StartError> {
    let (log, mut recovered) = recover_alone(options, identity).await?;
    if recovered.source == Source::NeedsLeaderSnapshot {
        let Some(purged) = log.reader().state().purged.map(to_position) else {
            return Err(internal("recover the state")("a whole log needs no snapshot".to_owned()));
        };
        drop(recovered);
        let others = known_peers(options, home, identity).await;
        recovered = fetch::from_others(fetch::LostState { dir: &options.dir, purged, others }, pool).await?;
    }
    finish_recovery(options, home, identity, log, recovered).await
}

/// What a replica's directory holds without help from other replicas.
pub struct LocalRecovery {
    pub shared: Arc<Shared>,
    /// Entries at the end of the log that the replica did not know to be committed.
    pub unsure: u64,
    /// Why the log could not be read. The state is then that of the last image or snapshot.
    pub lost_log: Option<StartError>,
}

/// Recovers from local data alone and applies every log entry, committed or not, for a replica whose group is gone.
/// Falls back to the image or a snapshot if the log is unreadable.
pub async fn recover_all(options: &Options, home: &DataDir, identity: Identity) -> Result<LocalRecovery, StartError> {
    let (log, recovered) = match recover_alone(options, identity).await {
        Ok(both) => both,
        Err(why) if why.is_lost_log() => return without_log(options, identity, why).await,
        Err(why) => return Err(why),
    };
    if recovered.source == Source::NeedsLeaderSnapshot {
        let purged = log.reader().state().purged.map_or(0, |id| id.index);
        return Err(StartError::StateLost { dir: options.dir.clone(), purged });
    }
    let (log, shared) = finish_recovery(options, home, identity, log, recovered).await?;
    let (reader, replaying) = (log.reader(), shared.clone());
    let replayed = blocking(move || replaying.replay(&reader)).await;
    let replayed = replayed.map_err(|err| internal("apply the log")(err.to_string()))?;
    replayed.map_err(|err| internal("apply the log")(err.to_string()))?;
    let known = log.reader().committed().map_or(0, |id| id.index);
    let unsure = shared.state().meta.applied.index.saturating_sub(known);
    Ok(LocalRecovery { shared, unsure, lost_log: None })
}

async fn without_log(options: &Options, identity: Identity, why: StartError) -> Result<LocalRecovery, StartError> {
    let dir = options.dir.clone();
    let work = move || {
        let end = LogPosition { term: u64::MAX, leader: 0, index: u64::MAX };
        let recovered = storage::open(&dir, LogBounds { purged: None, last: Some(end) })?;
        if recovered.source == Source::Empty {
            return Err(why);
        }
        let shared = Shared::new(&dir, identity.cluster.0, recovered);
        let shared = Arc::new(shared.map_err(|err| internal("recover the state")(err.to_string()))?);
        Ok(LocalRecovery { shared, unsure: 0, lost_log: Some(why) })
    };
    blocking(work).await.map_err(|err| internal("recover")(err.to_string()))?
}

async fn finish_recovery(
    options: &Options,
    home: &DataDir,
    identity: Identity,
    log: Arc<Log>,
    recovered: Recovered,
) -> Result<(Arc<Log>, Arc<Shared>), StartError> {
    tracing::info!(source = %recovered.source, applied = recovered.state.meta.applied.index, "recovered the state from disk");
    let dir = options.dir.clone();
    let shared = blocking(move || Shared::new(&dir, identity.cluster.0, recovered)).await;
    let shared = shared.map_err(|err| internal("recover")(err.to_string()))?;
    let shared = shared.map_err(|err| internal("recover the state")(err.to_string()))?;
    if let Some(start) = shared.start() {
        drop_conflicting_tail(&log, to_id(start)).await?;
        mark_committed(&log, to_id(start))?;
    }
    // Recovery may have created some of its subdirectories.
    home.close_to_others();
    home.name_log(&identity);
    Ok((log, Arc::new(shared)))
}

/// Recovers what the directory holds.
async fn recover_alone(options: &Options, identity: Identity) -> Result<(Arc<Log>, Recovered), StartError> {
    let (dir, log_options) = (options.dir.clone(), options.log.clone());
    let work = move || {
        let lost = || StartError::LogLost { dir: dir.join(LOG_DIR), replica: identity.replica };
        // Do not create a log here: the real log's disk may just be unmounted.
        if identity.stage == Stage::Member && is_blank(&dir.join(LOG_DIR)) {
            return Err(lost());
        }
        let log = Log::open(&dir.join(LOG_DIR), log_options)?;
        let state = log.reader().state();
        if identity.stage == Stage::Member && state.last.is_none() {
            return Err(lost());
        }
        let bounds = LogBounds { purged: state.purged.map(to_position), last: state.last.map(to_position) };
        Ok((Arc::new(log), storage::open(&dir, bounds)?))
    };
    blocking(work).await.map_err(|err| internal("recover")(err.to_string()))?
}

/// Whether a directory is missing, or as empty as a new disk.
fn is_blank(dir: &Path) -> bool {
    match fs::read_dir(dir) {
        Ok(mut entries) => entries.all(|entry| entry.is_ok_and(|entry| entry.file_name() == "lost+found")),
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    }
}

/// Truncates the log from `decided` on if it has a different entry there. Such superseded entries remain if a received
/// snapshot became durable before the truncation that preceded it, or if the state was fetched independently of this
/// log.
async fn drop_conflicting_tail(log: &Log, decided: EntryId) -> Result<(), LogError> {
    let reader = log.reader();
    let mine = reader.id_at(decided.index)?;
    let last = reader.state().last;
    if let Some(last) = last.filter(|last| last.index < decided.index && last.term > decided.term) {
        // openraft would consider this log newer because of its term, and continue after a gap.
        tracing::warn!(
            ?decided,
            ?last,
            "the log is behind the state and ends in an outdated term; restarting it after the state's last entry"
        );
        return durable(|done| log.purge(decided, done)).await;
    }
    if mine.is_none_or(|mine| mine == decided) {
        return Ok(());
    }
    tracing::warn!(?decided, ?mine, last = ?reader.state().last, "truncating log entries from an outdated leader");
    let before = decided.index.checked_sub(1).map(|index| reader.id_at(index)).transpose()?.flatten();
    durable(|done| log.truncate_after(before, done)).await
}

async fn durable(submit: impl FnOnce(Done) -> Result<(), LogError>) -> Result<(), LogError> {
    let (done, durable) = oneshot::channel();
    submit(Box::new(move |result| drop(done.send(result))))?;
    durable.await.map_err(|_| LogError::Stopped("its IO thread ended".into()))?
}

/// Marks the applied entry as committed, which the log may not have noted, so that it is never removed.
fn mark_committed(log: &Log, applied: EntryId) -> Result<(), LogError> {
    let reader = log.reader();
    let is_newer = reader.committed().is_none_or(|known| known.index < applied.index);
    if is_newer && reader.id_at(applied.index)? == Some(applied) {
        log.save_committed(Some(applied))?;
    }
    Ok(())
}

/// Peers that may have the lost state: the saved members, and those known to the replica at the `--join` address.
async fn known_peers(options: &Options, home: &DataDir, identity: Identity) -> BTreeMap<u64, Peer> {
    let mut others = members_file::load_members(home);
    if let Mode::Join { addr } = &options.mode {
        let request = async {
            let tls = ca_key::load_key(&options.dir)?.map(|keys| keys.tls);
            let client = group_client(addr, &identity.cluster.to_string(), &options.join_token, tls)?;
            let status = client.status(v1::StatusRequest {}).await;
            status.map_err(|source| StartError::Join { addr: addr.clone(), source: Box::new(source) })
        };
        match request.await {
            Ok(status) => others.extend(
                status
                    .members
                    .into_iter()
                    .map(|member| (member.replica_id, Peer { peer_addr: member.peer_addr, api_addr: member.api_addr })),
            ),
            Err(err) => tracing::warn!(%err, "failed to read the membership from there"),
        }
    }
    others.remove(&identity.replica);
    others
}

fn to_position(id: EntryId) -> LogPosition {
    LogPosition { term: id.term, leader: id.node, index: id.index }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::Record;

    fn id(term: u64, index: u64) -> EntryId {
        EntryId { index, term, node: 1 }
    }

    async fn last_after(purged: Option<u64>, applied: EntryId) -> Option<EntryId> {
        let dir = tempfile::tempdir().expect("a directory");
        let log = Log::open(dir.path(), crate::log::Options::default()).expect("a log");
        let records = (0..6).map(|index| Record { id: id(2, index), tag: 1, data: Default::default() }).collect();
        log.append(records, Box::new(drop)).expect("appended");
        if let Some(index) = purged {
            log.purge(id(2, index), Box::new(drop)).expect("purged");
        }
        drop_conflicting_tail(&log, applied).await.expect("it can be written");
        log.reader().state().last
    }

    #[tokio::test]
    async fn log_entries_that_conflict_with_a_snapshot_are_truncated() {
        let whole = Some(id(2, 5));
        assert_eq!(last_after(None, id(2, 3)).await, whole, "the log goes on from there");
        assert_eq!(last_after(None, id(3, 6)).await, whole, "it ends before: openraft leaves it behind");
        assert_eq!(last_after(Some(4), id(2, 3)).await, whole, "it begins after");
        assert_eq!(last_after(None, id(3, 3)).await, Some(id(2, 2)));
        assert_eq!(last_after(None, id(3, 0)).await, None);
        assert_eq!(last_after(None, id(1, 9)).await, Some(id(1, 9)), "a tail of a later term that the group never had");
        assert_eq!(last_after(Some(2), id(3, 3)).await, Some(id(2, 2)), "of the purged one its id is known");
    }
}
