//! The calls to each partner, and what it last told. This is in the leader's memory alone: a new leader asks anew.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use futures::future::join_all;
use proto::{Client, Identity, Patience, error, reason, v1};
use statemachine::federation::Federate;
use statemachine::record::Partner;
use tokio::time::MissedTickBehavior;
use tonic::Status;
use trust::{Ca, Tls};

use super::{check_alike, command, summary};
use crate::api::Api;

const TOLD_EVERY: Duration = Duration::from_secs(5);
const SILENT_AFTER: Duration = Duration::from_secs(15);
/// Enough for a replica that does not answer and a handshake around the globe with the next.
const PATIENCE: Patience = Patience { call: Duration::from_secs(4), attempt: Duration::from_secs(2) };

/// By the partner's cluster id. Clones share them.
#[derive(Clone, Default)]
pub struct Links(Arc<Mutex<BTreeMap<[u8; 16], Link>>>);

#[derive(Clone)]
pub(super) struct Link {
    pub name: String,
    pub partner: Partner,
    pub client: Client,
    pub proof: Option<v1::PartnerProof>,
    /// Held during an estimate: each takes the partner up to a core.
    pub asking: Arc<tokio::sync::Mutex<()>>,
    news: Arc<Mutex<News>>,
}

#[derive(Default)]
struct News {
    heard: Option<(v1::ClusterSummary, Instant)>,
    /// When the last call to it ended.
    called: Option<Instant>,
    trouble: String,
}

impl News {
    fn is_silent(&self, now: Instant) -> bool {
        self.heard.as_ref().is_none_or(|(_, at)| now.duration_since(*at) >= SILENT_AFTER)
    }

    /// Whether the summary was taken. One of a deposed leader, or of the life before a restore, counts only once the newer
    /// one is silent.
    fn take(&mut self, summary: v1::ClusterSummary, now: Instant) -> bool {
        let age = |summary: &v1::ClusterSummary| (summary.generation, summary.position);
        let is_new = self.is_silent(now) || self.heard.as_ref().is_some_and(|(known, _)| age(known) <= age(&summary));
        if is_new {
            self.heard = Some((summary, now));
        }
        is_new
    }
}

/// A client that calls no other cluster than this one, and in a secure one none that the CA does not vouch for.
pub(super) fn client(cluster: &[u8; 16], addresses: Vec<String>, ca: &str) -> Result<Client, Status> {
    let wrong = |what: String| error::refusal(reason::INVALID_ARGUMENT, what);
    let ca = (!ca.is_empty()).then(|| ca.parse::<Ca>()).transpose().map_err(wrong)?;
    let tls = ca.map(Tls::of_client).transpose().map_err(|error| wrong(error.to_string()))?;
    let identity = Identity::new(&trust::hex(cluster), "").map_err(|error| wrong(error.to_string()))?;
    Ok(Client::new(addresses, identity.trusting(tls)).with_patience(PATIENCE))
}

impl Link {
    fn new(own: &str, name: &str, partner: &Partner, former: Option<&Link>) -> Result<Self, Status> {
        let told = partner.place.addresses.iter().filter(|address| !partner.given.contains(address));
        let addresses = partner.given.iter().chain(told).cloned().collect();
        let former = former.filter(|former| former.partner.key == partner.key);
        Ok(Self {
            name: name.to_owned(),
            partner: partner.clone(),
            client: client(&partner.cluster, addresses, &partner.place.ca)?,
            proof: Some(v1::PartnerProof { cluster_id: own.to_owned(), key: trust::hex(&partner.key.0) }),
            asking: Arc::default(),
            news: former.map(|former| former.news.clone()).unwrap_or_default(),
        })
    }

    fn news(&self) -> MutexGuard<'_, News> {
        self.news.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn is_silent(&self) -> bool {
        self.news().is_silent(Instant::now())
    }

    pub fn known(&self) -> v1::KnownCluster {
        let news = self.news();
        let told = news.heard.as_ref().map(|(summary, _)| summary.clone()).unwrap_or_default();
        let (cluster_id, addresses) = (trust::hex(&self.partner.cluster), self.partner.place.addresses.clone());
        v1::KnownCluster {
            summary: Some(v1::ClusterSummary { name: self.name.clone(), cluster_id, addresses, ..told }),
            state: if news.is_silent(Instant::now()) { "SILENT" } else { "OK" }.to_owned(),
            heard_ms: news.heard.as_ref().map(|(_, at)| at.elapsed().as_millis() as u64),
            trouble: news.trouble.clone(),
        }
    }
}

impl Api {
    /// One for each partner, by name.
    pub(super) fn links(&self) -> Vec<Link> {
        let mut links = self.links.0.lock().unwrap_or_else(PoisonError::into_inner);
        let partners = self.replica.look(|state| state.partners.clone());
        let link = |(name, partner): (&String, &Partner)| match links.get(&partner.cluster) {
            Some(known) if known.partner == *partner && known.name == *name => Some(known.clone()),
            former => Link::new(&self.cluster, name, partner, former).ok(),
        };
        let all: Vec<Link> = partners.iter().filter_map(link).collect();
        *links = all.iter().map(|link| (link.partner.cluster, link.clone())).collect();
        all
    }

    /// The same, once each partner has had its chance to be heard by this leader.
    pub(super) async fn tried_links(&self) -> Result<Vec<Link>, Status> {
        self.context()?;
        let links = self.links();
        let is_untried = |link: &&Link| {
            let called = link.news().called;
            link.is_silent() && called.is_none_or(|at| at.elapsed() >= SILENT_AFTER)
        };
        self.tell_all(links.iter().filter(is_untried).collect()).await;
        Ok(links)
    }

    /// Trades summaries with all partners whenever this replica leads, without end.
    pub(in crate::api) async fn tell_partners(self) {
        let mut turns = tokio::time::interval(TOLD_EVERY);
        turns.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            turns.tick().await;
            if self.board.context().is_some() {
                self.tell_all(self.links().iter().collect()).await;
            }
        }
    }

    async fn tell_all(&self, links: Vec<&Link>) {
        if links.is_empty() {
            return;
        }
        let own = self.summary();
        let mut calls = Vec::new();
        for link in links {
            calls.push(self.tell_one(link, &own));
        }
        join_all(calls).await;
    }

    async fn tell_one(&self, link: &Link, own: &v1::ClusterSummary) {
        let trouble = self.trade(link, own).await.err().unwrap_or_default();
        let mut news = link.news();
        match (news.trouble.is_empty(), trouble.is_empty()) {
            (true, false) => tracing::warn!(partner = %link.name, ?trouble, "a call to a partner cluster failed"),
            (false, true) => tracing::info!(partner = %link.name, "a partner cluster answers again"),
            _ => {}
        }
        (news.called, news.trouble) = (Some(Instant::now()), trouble);
    }

    async fn trade(&self, link: &Link, own: &v1::ClusterSummary) -> Result<(), String> {
        let text = |refusal: Status| refusal.message().to_owned();
        check_alike(&own.ca, &link.partner.place.ca).map_err(|_| BECAME_SECURE.to_owned())?;
        let request = v1::TellRequest { proof: link.proof.clone(), summary: Some(own.clone()) };
        let theirs = link.client.tell(request).await.map_err(|error| error.to_string())?;
        self.hear(link, Some(theirs)).await.map_err(text)
    }

    /// Takes a summary that is proven to be this partner's, and follows its replicas and its CA.
    pub(super) async fn hear(&self, link: &Link, summary: Option<v1::ClusterSummary>) -> Result<(), Status> {
        let (summary, place) = summary::accepted(summary)?;
        check_alike(&link.partner.place.ca, &place.ca)?;
        let (cluster, is_taken) = (link.partner.cluster, link.news().take(summary, Instant::now()));
        if is_taken && (place != link.partner.place || self.replica.look(|state| state.awaits_partner(&cluster))) {
            self.commit(None, actor(&link.name), command(Federate::Heard { cluster, place })).await?;
        }
        Ok(())
    }
}

pub(super) const BECAME_SECURE: &str = "the two became partners as open clusters, and this one is secure now; leave it, and join it again once it is secure";

/// A partner in the replicated log. No person's name has a space.
pub(super) fn actor(name: &str) -> String {
    format!("cluster {name}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_summary_stands_in_any_order_until_it_is_silent() {
        let summary = |(generation, position)| v1::ClusterSummary { generation, position, ..Default::default() };
        let now = Instant::now();
        for order in [[(0, 9), (1, 2), (1, 3)], [(1, 3), (0, 9), (1, 2)], [(1, 2), (1, 3), (0, 9)]] {
            let mut news = News::default();
            assert!(news.is_silent(now));
            for age in order {
                news.take(summary(age), now);
            }
            assert_eq!(news.heard, Some((summary((1, 3)), now)));
            assert!(!news.take(summary((0, 9)), now + TOLD_EVERY) && !news.is_silent(now + TOLD_EVERY));
            assert!(news.is_silent(now + SILENT_AFTER) && news.take(summary((0, 9)), now + SILENT_AFTER));
        }
    }
}
