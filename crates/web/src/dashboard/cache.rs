//! Limits the cost of open pages. Pages without private fields are rendered once per overview and shared. Refreshes of
//! other pages are rate-limited.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use axum::http::StatusCode;
use proto::v1::overviews_client::OverviewsClient;
use proto::{reason, v1};
use tokio::sync::OnceCell;

use super::error_cache::ErrorCache;
use super::layout::{Page, View};
use super::request::PageRequest;
use crate::problem::Problem;
use crate::rpc::RpcClient;
use crate::state::locked;

/// Maximum cached pages per overview.
const MAX_CACHED_PAGES: usize = 256;
/// After a refresh the next one waits `REFRESH_DELAY_FACTOR` times as long as it took, and at most `MAX_REFRESH_DELAY`.
const REFRESH_DELAY_FACTOR: u32 = 50;
const MAX_REFRESH_DELAY: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(crate) struct PageCache {
    /// Locked during a call, so that a new overview is fetched once.
    newest: tokio::sync::Mutex<Option<Arc<CachedOverview>>>,
    next_turn: Mutex<Option<Instant>>,
    pub(super) errors: ErrorCache,
}

/// An overview, and the pages that were made of it.
pub(super) struct CachedOverview {
    pub overview: v1::Overview,
    pages: Mutex<BTreeMap<String, Arc<OnceCell<Arc<Page>>>>>,
}

impl PageCache {
    /// Every viewer makes the call, so that each is authorized. The response is usually "unchanged".
    pub(super) async fn shared(&self, visit: &PageRequest<'_>) -> Result<Arc<CachedOverview>, Problem> {
        let call = |rpc: RpcClient| async move {
            let mut newest = self.newest.lock().await;
            let known = newest.as_ref().map(|shared| shared.overview.stamp.clone()).unwrap_or_default();
            let mut overviews = OverviewsClient::new(rpc).max_decoding_message_size(proto::client::MAX_MESSAGE);
            let answer = overviews.get_overview(v1::GetOverviewRequest { known }).await?;
            Ok(answer.map(|overview| {
                newest.take_if(|shared| shared.overview.stamp != overview.stamp);
                newest.get_or_insert_with(|| Arc::new(CachedOverview { overview, pages: Mutex::default() })).clone()
            }))
        };
        visit.rpc.read(call).await
    }

    /// Renders a view, unless it is a rate-limited refresh. Refreshes together use a fiftieth of the time.
    pub(super) async fn in_turn(
        &self,
        visit: &PageRequest<'_>,
        make: impl Future<Output = Result<View, Problem>>,
    ) -> Result<View, Problem> {
        if !visit.is_refresh() {
            return make.await;
        }
        let began = Instant::now();
        if !self.take_turn(began) {
            return Err(Problem::new(
                StatusCode::TOO_MANY_REQUESTS,
                reason::BUSY,
                "the replica is busy refreshing other pages",
            ));
        }
        let view = make.await;
        // An unauthenticated caller or a leaderless replica must not delay other viewers.
        let rest =
            if view.is_ok() { (began.elapsed() * REFRESH_DELAY_FACTOR).min(MAX_REFRESH_DELAY) } else { Duration::ZERO };
        *locked(&self.next_turn) = Some(Instant::now() + rest);
        view
    }

    fn take_turn(&self, now: Instant) -> bool {
        let mut next = locked(&self.next_turn);
        let is_free = next.is_none_or(|next| next <= now);
        if is_free {
            *next = Some(now + MAX_REFRESH_DELAY);
        }
        is_free
    }
}

impl CachedOverview {
    /// A cached page that depends only on the overview.
    pub(super) async fn page(
        self: Arc<Self>,
        address: &str,
        view: impl FnOnce(&v1::Overview) -> Result<View, Problem>,
    ) -> Result<Arc<Page>, Problem> {
        self.page_of_calls(address, async { view(&self.overview) }).await
    }

    /// A cached page that needs further calls. Their responses must be the same for all viewers.
    pub(super) async fn page_of_calls(
        &self,
        address: &str,
        view: impl Future<Output = Result<View, Problem>>,
    ) -> Result<Arc<Page>, Problem> {
        let cell = {
            let mut pages = locked(&self.pages);
            let has_room = pages.len() < MAX_CACHED_PAGES || pages.contains_key(address);
            if has_room { pages.entry(address.to_owned()).or_default().clone() } else { Arc::default() }
        };
        cell.get_or_try_init(|| async { Ok(Arc::new(Page::of(&view.await?).packed())) }).await.cloned()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use super::super::layout::Tab;
    use super::*;

    #[tokio::test]
    async fn a_cached_page_is_rendered_once_for_all_readers() {
        let shared = Arc::new(CachedOverview { overview: v1::Overview::default(), pages: Mutex::default() });
        let made = AtomicU32::new(0);
        for address in ["/", "/map"].repeat(50) {
            let view = |_: &v1::Overview| {
                made.fetch_add(1, Ordering::Relaxed);
                Ok(View::still(address, Tab::None, maud::html! {}))
            };
            shared.clone().page(address, view).await.expect("it is made");
        }
        assert_eq!(made.into_inner(), 2);
    }

    #[test]
    fn only_one_refresh_runs_until_it_times_out() {
        let (kept, now) = (PageCache::default(), Instant::now());
        assert_eq!([now, now, now + MAX_REFRESH_DELAY].map(|now| kept.take_turn(now)), [true, false, true]);
    }
}
