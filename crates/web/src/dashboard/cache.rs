//! Limits the cost of open pages. Pages without private fields are rendered once per overview and shared. Refreshes of
//! other pages take turns, in the order of their arrival.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use axum::http::StatusCode;
use proto::v1::overviews_client::OverviewsClient;
use proto::{reason, v1};
use tokio::sync::{OnceCell, Semaphore};

use super::cluster::ReplicaWarning;
use super::error_cache::ErrorCache;
use super::layout::{Page, View};
use super::request::PageRequest;
use crate::problem::Problem;
use crate::rpc::RpcClient;
use crate::state::locked;

/// Maximum cached pages per overview.
const MAX_CACHED_PAGES: usize = 256;
/// Several, so that a page that waits for an unreachable node does not hold up all others.
const CONCURRENT_REFRESHES: usize = 4;
/// After a refresh its turn stays unused for `REST_FACTOR` times as long as it took, and at most `MAX_REST`.
const REST_FACTOR: u32 = 20;
const MAX_REST: Duration = Duration::from_secs(1);
/// Below the script's own timeout.
const MAX_TURN_WAIT: Duration = Duration::from_secs(15);

pub(crate) struct PageCache {
    /// Locked during a call, so that a new overview is fetched once.
    newest: tokio::sync::Mutex<Option<Arc<CachedOverview>>>,
    turns: Arc<Semaphore>,
    pub(super) errors: ErrorCache,
    pub(super) replicas: ReplicaWarning,
}

impl Default for PageCache {
    fn default() -> Self {
        Self {
            newest: Default::default(),
            turns: Arc::new(Semaphore::new(CONCURRENT_REFRESHES)),
            errors: ErrorCache::default(),
            replicas: ReplicaWarning::default(),
        }
    }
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

    /// Renders a view. A refresh waits for its turn first.
    pub(super) async fn in_turn(
        &self,
        visit: &PageRequest<'_>,
        make: impl Future<Output = Result<View, Problem>>,
    ) -> Result<View, Problem> {
        if !visit.is_refresh() {
            return make.await;
        }
        let Ok(turn) = tokio::time::timeout(MAX_TURN_WAIT, self.turns.clone().acquire_owned()).await else {
            let what = "the replica is busy refreshing other pages";
            return Err(Problem::new(StatusCode::TOO_MANY_REQUESTS, reason::BUSY, what));
        };
        let began = Instant::now();
        // An unauthenticated caller fails here, and so delays no other viewer.
        let view = make.await?;
        let rest = tokio::time::sleep((began.elapsed() * REST_FACTOR).min(MAX_REST));
        tokio::spawn(async move {
            rest.await;
            drop(turn);
        });
        Ok(view)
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
        cell.get_or_try_init(|| async { Ok(Arc::new(Page::of(view.await?).compressed())) }).await.cloned()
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
}
