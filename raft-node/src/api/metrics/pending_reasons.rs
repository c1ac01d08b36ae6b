//! Counts pending jobs by reason. This takes a full planning cycle, which can outlast a scrape, so it runs in the
//! background and a scrape falls back to the previous counts.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use super::text_format::Page;
use super::{MIN_CACHE_TTL, cluster};
use crate::api::Api;
use crate::leader::LeaderContext;

/// Maximum age of a reused forecast.
const ESTIMATE_TTL: Duration = Duration::from_secs(10);
/// Counts are cached for this multiple of their computation time, up to `ESTIMATE_TTL`.
const CACHE_TTL_FACTOR: u32 = 50;
/// How long a scrape waits for new counts if it has earlier ones.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(20);
/// Older counts are not exported. This is twice Prometheus' default scrape interval.
const STALE_COUNTS_TTL: Duration = Duration::from_secs(120);

#[derive(Default)]
pub(super) struct ReasonCache {
    /// Locked while a count is running.
    counting: Arc<tokio::sync::Mutex<()>>,
    last: Mutex<Option<CachedCounts>>,
}

#[derive(Clone)]
struct CachedCounts {
    text: String,
    term: u64,
    at: Instant,
    took: Duration,
}

impl ReasonCache {
    fn last(&self) -> MutexGuard<'_, Option<CachedCounts>> {
        self.last.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn of_term(&self, term: u64) -> Option<CachedCounts> {
        self.last().clone().filter(|last| last.term == term && last.at.elapsed() < STALE_COUNTS_TTL)
    }
}

impl Api {
    /// The rendered pending-reason metrics; empty if no counts are available.
    pub(super) async fn reasons(&self, context: &LeaderContext) -> String {
        let (reasons, term) = (&self.figures.0.reasons, context.leadership.term);
        let last = reasons.of_term(term);
        let is_due = last
            .as_ref()
            .is_none_or(|last| last.at.elapsed() > (last.took * CACHE_TTL_FACTOR).clamp(MIN_CACHE_TTL, ESTIMATE_TTL));
        if is_due && let Ok(counting) = reasons.counting.clone().try_lock_owned() {
            let api = self.clone();
            tokio::spawn(async move {
                api.count_reasons(term).await;
                drop(counting);
            });
        }
        let timeout = if last.is_some() { REFRESH_TIMEOUT } else { STALE_COUNTS_TTL };
        let _ = tokio::time::timeout(timeout, reasons.counting.lock()).await;
        reasons.of_term(term).map(|last| last.text).unwrap_or_default()
    }

    async fn count_reasons(&self, term: u64) {
        let state = self.state_now();
        let Ok(outlook) = self.outlook(&state, ESTIMATE_TTL).await else { return };
        let counted = tokio::task::spawn_blocking(move || {
            let (mut page, began) = (Page::default(), Instant::now());
            cluster::tell_reasons(&mut page, &state, &outlook);
            CachedCounts { text: page.text(), term, at: Instant::now(), took: began.elapsed() }
        });
        let counted = counted.await.ok();
        *self.figures.0.reasons.last() = counted;
    }
}
