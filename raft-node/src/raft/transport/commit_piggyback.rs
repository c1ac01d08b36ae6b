//! Piggybacks the commit index on the next entries. openraft announces each commit with an empty append, which under
//! load doubles the messages between replicas.

use std::time::Duration;

use futures::{Stream, StreamExt};
use openraft::raft::AppendEntriesRequest;

use crate::raft::state::machine::payload_len;
use crate::raft::types::TypeConfig;

/// An append of this size suggests that more entries will follow. A single job's entries are smaller, so its watchers
/// on a follower see no delay.
const BUSY_BYTES: usize = 2 << 10;
/// How long a commit announcement waits for more entries.
const MAX_PIGGYBACK_DELAY: Duration = Duration::from_millis(3);

type Append = AppendEntriesRequest<TypeConfig>;

/// Drops an empty append if another follows in time. That one starts at the same entry and carries the same or a later
/// commit index. openraft lets a transport merge requests in this way.
pub(super) fn with_next_entries(appends: impl Stream<Item = Append> + Unpin) -> impl Stream<Item = Append> {
    futures::stream::unfold((appends.fuse(), false), |(mut appends, is_busy)| async move {
        let mut append = appends.next().await?;
        if is_busy && append.entries.is_empty() {
            let replaced = async {
                while append.entries.is_empty()
                    && let Some(next) = appends.next().await
                {
                    append = next;
                }
            };
            let _ = tokio::time::timeout(MAX_PIGGYBACK_DELAY, replaced).await;
        }
        let is_busy = append.entries.iter().map(payload_len).sum::<usize>() >= BUSY_BYTES;
        Some((append, (appends, is_busy)))
    })
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::FutureExt;
    use futures::stream::{iter, pending};

    use super::*;
    use crate::raft::types::{Entry, EntryPayload, Payload, Vote, log_id};

    /// An append with one entry of `bytes` bytes, or with none for 0.
    fn append((commit, bytes): (u64, usize)) -> Append {
        let entry = Entry { log_id: log_id(1, 1, 9), payload: EntryPayload::Normal(Payload(vec![0; bytes].into())) };
        Append {
            vote: Vote::new_committed(1, 1),
            prev_log_id: None,
            entries: (bytes > 0).then_some(entry).into_iter().collect(),
            leader_commit: Some(log_id(1, 1, commit)),
        }
    }

    fn commits(appends: impl Stream<Item = (u64, usize)> + Unpin) -> impl Stream<Item = u64> {
        with_next_entries(appends.map(append)).map(|append| append.leader_commit.unwrap().index)
    }

    #[tokio::test(start_paused = true)]
    async fn empty_appends_are_coalesced_only_after_a_large_append() {
        let appends = [(1, BUSY_BYTES), (2, 0), (3, 0), (4, 1), (5, 0), (6, BUSY_BYTES), (7, BUSY_BYTES), (8, 0)];
        assert_eq!(commits(iter(appends)).collect::<Vec<_>>().await, [1, 4, 5, 6, 7, 8]);
    }

    #[tokio::test(start_paused = true)]
    async fn the_newest_commit_index_is_sent_even_if_no_entries_follow() {
        let sent = commits(iter([(1, BUSY_BYTES), (2, 0), (3, 0)]).chain(pending()));
        assert_eq!(sent.take(2).collect::<Vec<_>>().await, [1, 3]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_small_entrys_commit_is_sent_without_delay() {
        let mut sent = pin!(commits(iter([(1, BUSY_BYTES - 1), (2, 0)]).chain(pending())));
        assert_eq!([(); 2].map(|()| sent.next().now_or_never().flatten()), [Some(1), Some(2)]);
    }
}
