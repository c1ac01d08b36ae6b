//! Connections to partners, and their latest summaries. These are only in the leader's memory, so a new leader fetches
//! them again.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use futures::future::join_all;
use proto::{Client, Identity, Patience, error, reason, v1};
use scheduling::spillover::{CandidatePartner, GpuSupply};
use statemachine::State;
use statemachine::federation::Federate;
use statemachine::record::{FederationPolicy, Partner};
use tokio::sync::Notify;
use tokio::time::MissedTickBehavior;
use tonic::Status;
use trust::{Ca, Tls};
use vocabulary::release::is_unserved;

use super::{check_alike, summary};
use crate::api::{Api, old_releases};

const SUMMARY_INTERVAL: Duration = Duration::from_secs(5);
const SILENCE_TIMEOUT: Duration = Duration::from_secs(15);
/// Allows for one unresponsive replica, plus an intercontinental handshake with the next.
const CALL_TIMEOUT: Patience = Patience { call: Duration::from_secs(4), attempt: Duration::from_secs(2) };
/// Timeout for requests that a user is waiting for.
pub(super) const INTERACTIVE_TIMEOUT: Patience =
    Patience { call: Duration::from_secs(2), attempt: Duration::from_secs(2) };
/// Timeout for job output, which the partner fetches from an agent. Clients wait for 10 s.
const OUTPUT_TIMEOUT: Patience = Patience { call: Duration::from_secs(8), attempt: Duration::from_secs(8) };

/// The links by the partner's cluster ID. Clones share them.
#[derive(Clone, Default)]
pub struct PartnerLinks(Arc<Mutex<BTreeMap<[u8; 16], PartnerLink>>>);

#[derive(Clone)]
pub(super) struct PartnerLink {
    pub name: String,
    pub partner: Partner,
    pub client: Client,
    pub proof: Option<v1::PartnerProof>,
    /// Held during an estimate: each takes the partner up to a core.
    pub asking: Arc<tokio::sync::Mutex<()>>,
    /// Notified when jobs are lent to this partner.
    pub has_offers: Arc<Notify>,
    status: Arc<Mutex<LinkStatus>>,
}

#[derive(Default)]
struct LinkStatus {
    heard: Option<(v1::ClusterSummary, Instant)>,
    /// When the last request to the partner ended.
    called: Option<Instant>,
    trouble: String,
    /// The version of Ares that the partner last stated.
    version: Option<String>,
    /// The time and duration of the last ledger exchange, or its error.
    settled: Option<Result<(Instant, Duration), String>>,
}

impl LinkStatus {
    fn is_silent(&self, now: Instant) -> bool {
        self.heard.as_ref().is_none_or(|(_, at)| now.duration_since(*at) >= SILENCE_TIMEOUT)
    }

    /// Stores a summary, and returns whether it was accepted. An older one, from a deposed leader or from before a
    /// restore, is accepted only after the newer one has timed out.
    fn take(&mut self, summary: v1::ClusterSummary, now: Instant) -> bool {
        let age = |summary: &v1::ClusterSummary| (summary.generation, summary.position);
        let is_new = self.is_silent(now) || self.heard.as_ref().is_some_and(|(known, _)| age(known) <= age(&summary));
        if is_new {
            self.heard = Some((summary, now));
        }
        is_new
    }
}

/// A client that is pinned to this cluster ID and, for a secure cluster, to its CA.
pub(super) fn client(cluster: &[u8; 16], addresses: Vec<String>, ca: &str) -> Result<Client, Status> {
    let wrong = |what: String| error::refusal(reason::INVALID_ARGUMENT, what);
    let ca = (!ca.is_empty()).then(|| ca.parse::<Ca>()).transpose().map_err(wrong)?;
    let tls = ca.map(Tls::for_client).transpose().map_err(|error| wrong(error.to_string()))?;
    let identity = Identity::new(&hex::encode(cluster), "").map_err(|error| wrong(error.to_string()))?;
    Ok(Client::new(addresses, identity.trusting(tls)).with_patience(CALL_TIMEOUT))
}

impl PartnerLink {
    fn new(own: &str, name: &str, partner: &Partner, former: Option<&PartnerLink>) -> Result<Self, Status> {
        let reported = partner.place.addresses.iter().filter(|address| !partner.given.contains(address));
        let addresses = partner.given.iter().chain(reported).cloned().collect();
        let former = former.filter(|former| former.partner.key == partner.key);
        // The record changes with every loan, so reuse the connections unless the endpoints changed.
        let client = match former.filter(|former| former.partner.place == partner.place) {
            Some(former) => former.client.clone(),
            None => client(&partner.cluster, addresses, &partner.place.ca)?,
        };
        Ok(Self {
            name: name.to_owned(),
            partner: partner.clone(),
            client,
            proof: Some(v1::PartnerProof { cluster_id: own.to_owned(), key: hex::encode(partner.key.0) }),
            asking: former.map(|former| former.asking.clone()).unwrap_or_default(),
            has_offers: former.map(|former| former.has_offers.clone()).unwrap_or_default(),
            status: former.map(|former| former.status.clone()).unwrap_or_default(),
        })
    }

    fn status(&self) -> MutexGuard<'_, LinkStatus> {
        self.status.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub fn is_silent(&self) -> bool {
        self.status().is_silent(Instant::now())
    }

    /// Refuses a partner that is too old. It is asked for its version until it states one that is served.
    pub async fn check_release(&self) -> Result<(), Status> {
        if self.status().version.as_deref().is_none_or(is_unserved)
            && let Some(version) = old_releases::partner_version(&self.client).await
        {
            self.status().version = Some(version);
        }
        old_releases::check_partner(self.status().version.as_deref())
    }

    pub fn output_client(&self) -> Client {
        self.client.with_patience(OUTPUT_TIMEOUT)
    }

    pub fn note_ledger(&self, trouble: Option<&String>, took: Duration) {
        self.status().settled = Some(trouble.cloned().map_or(Ok((Instant::now(), took)), Err));
    }

    /// Whether jobs may be lent to this partner now. That needs a recent statement, since an offer must name the
    /// generation reported in it.
    pub fn takes_guests(&self) -> bool {
        let (status, now) = (self.status(), Instant::now());
        let is_settled = matches!(status.settled, Some(Ok((at, _))) if now.duration_since(at) < SILENCE_TIMEOUT);
        let takes = status.heard.as_ref().is_some_and(|(summary, _)| summary.takes_guests);
        takes && is_settled && !status.is_silent(now) && !self.partner.is_leaving
    }

    /// Why a job with `gpus` GPUs cannot be lent to this partner, judging by its summary.
    pub fn lending_obstacle(&self, policy: &FederationPolicy, gpus: u64, types: &[String]) -> Option<String> {
        if self.partner.is_leaving {
            return Some("the partnership is ending".to_owned());
        }
        let stock = self.status().heard.as_ref()?.0.gpus.clone();
        let fitting = stock.iter().filter(|stock| types.is_empty() || types.contains(&stock.gpu_type));
        let all = fitting.fold(0u64, |sum, stock| sum.saturating_add(stock.all));
        let lacks = || (all < gpus).then(|| format!("it has {all} such GPUs, the job needs {gpus}"));
        self.prospect().unmet_condition(policy, (gpus > 0).then_some(types)).or_else(lacks)
    }

    pub fn prospect(&self) -> CandidatePartner {
        let status = self.status();
        let reported = status.heard.as_ref().map(|(summary, _)| summary.clone()).unwrap_or_default();
        let stock = |v1::GpuStock { gpu_type, free, price, all: _ }| GpuSupply { gpu_type, free, price };
        let took = status.settled.as_ref().and_then(|settled| settled.as_ref().ok()).map(|(_, took)| *took);
        CandidatePartner {
            name: self.name.clone(),
            region: reported.region,
            gpus: reported.gpus.into_iter().map(stock).collect(),
            data: reported.data.into_iter().collect(),
            round_trip_ms: took.unwrap_or_default().as_millis() as u64,
        }
    }

    /// This cluster's summary as this partner gets it.
    pub fn outgoing_summary(&self, own: v1::ClusterSummary) -> v1::ClusterSummary {
        v1::ClusterSummary { takes_guests: self.partner.hosting(&self.name).is_ok(), ..own }
    }

    pub fn to_proto(&self, state: &State) -> v1::KnownCluster {
        let status = self.status();
        let reported = status.heard.as_ref().map(|(summary, _)| summary.clone()).unwrap_or_default();
        let (cluster_id, addresses) = (hex::encode(self.partner.cluster), self.partner.place.addresses.clone());
        let unsettled = status.settled.as_ref().and_then(|settled| settled.as_ref().err());
        let hosting = self.partner.hosting.as_ref();
        v1::KnownCluster {
            summary: Some(v1::ClusterSummary { name: self.name.clone(), cluster_id, addresses, ..reported }),
            state: if status.is_silent(Instant::now()) { "SILENT" } else { "OK" }.to_owned(),
            heard_ms: status.heard.as_ref().map(|(_, at)| at.elapsed().as_millis() as u64),
            trouble: Some(&status.trouble).filter(|it| !it.is_empty()).or(unsettled).cloned().unwrap_or_default(),
            lent: state.loans_to(self.partner.cluster).count() as u64,
            guests: state.guests_of(self.partner.cluster, false).count() as u64,
            account: hosting.map(|hosting| hosting.account.clone()).unwrap_or_default(),
            tenant: hosting.map(|hosting| hosting.tenant.clone()).unwrap_or_default(),
            is_leaving: self.partner.is_leaving,
        }
    }
}

impl Api {
    /// The links to all partners, ordered by name.
    pub(super) fn links(&self) -> Vec<PartnerLink> {
        let mut links = self.links.0.lock().unwrap_or_else(PoisonError::into_inner);
        let partners = self.replica.with_state(|state| state.partners.clone());
        let link = |(name, partner): (&String, &Partner)| match links.get(&partner.cluster) {
            Some(known) if known.partner == *partner && known.name == *name => Some(known.clone()),
            former => PartnerLink::new(&self.cluster, name, partner, former).ok(),
        };
        let all: Vec<PartnerLink> = partners.iter().filter_map(link).collect();
        *links = all.iter().map(|link| (link.partner.cluster, link.clone())).collect();
        all
    }

    pub(super) fn link(&self, name: &str) -> Option<PartnerLink> {
        self.link_to(self.replica.with_state(|state| Some(state.partners.get(&name.to_owned())?.cluster))?)
    }

    pub(super) fn link_to(&self, cluster: [u8; 16]) -> Option<PartnerLink> {
        let mut links = self.links.0.lock().unwrap_or_else(PoisonError::into_inner);
        let partners = self.replica.with_state(|state| state.partners.clone());
        let (name, partner) = partners.iter().find(|(_, partner)| partner.cluster == cluster)?;
        let link = PartnerLink::new(&self.cluster, name, partner, links.get(&cluster)).ok()?;
        links.insert(cluster, link.clone());
        Some(link)
    }

    /// Returns all links, after contacting the silent partners that this leader has not tried recently.
    pub(super) async fn tried_links(&self) -> Result<Vec<PartnerLink>, Status> {
        self.context()?;
        let links = self.links();
        let is_untried = |link: &&PartnerLink| {
            let called = link.status().called;
            link.is_silent() && called.is_none_or(|at| at.elapsed() >= SILENCE_TIMEOUT)
        };
        self.tell_all(links.iter().filter(is_untried).collect()).await;
        Ok(links)
    }

    /// Periodically exchanges summaries with all partners while this replica leads. Never returns.
    pub(in crate::api) async fn send_summaries(self) {
        let mut turns = tokio::time::interval(SUMMARY_INTERVAL);
        turns.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            turns.tick().await;
            if self.board.context().is_some() {
                self.tell_all(self.links().iter().collect()).await;
            }
        }
    }

    pub(super) async fn tell_all(&self, links: Vec<&PartnerLink>) {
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

    async fn tell_one(&self, link: &PartnerLink, own: &v1::ClusterSummary) {
        let trouble = self.trade(link, own).await.err().unwrap_or_default();
        let mut status = link.status();
        match (status.trouble.is_empty(), trouble.is_empty()) {
            (true, false) => tracing::warn!(partner = %link.name, ?trouble, "a call to a partner cluster failed"),
            (false, true) => tracing::info!(partner = %link.name, "a partner cluster is responding again"),
            _ => {}
        }
        (status.called, status.trouble) = (Some(Instant::now()), trouble);
    }

    async fn trade(&self, link: &PartnerLink, own: &v1::ClusterSummary) -> Result<(), String> {
        let text = |refusal: Status| refusal.message().to_owned();
        check_alike(&own.ca, &link.partner.place.ca).map_err(|_| BECAME_SECURE.to_owned())?;
        let request = v1::TellRequest { proof: link.proof.clone(), summary: Some(link.outgoing_summary(own.clone())) };
        let theirs = link.client.tell(request).await.map_err(|error| error.to_string())?;
        link.check_release().await.map_err(text)?;
        self.record_summary(link, Some(theirs)).await.map_err(text)
    }

    /// Records an authenticated partner's summary, and updates its stored addresses and CA.
    pub(super) async fn record_summary(
        &self,
        link: &PartnerLink,
        summary: Option<v1::ClusterSummary>,
    ) -> Result<(), Status> {
        let (summary, place) = summary::validate_summary(summary)?;
        check_alike(&link.partner.place.ca, &place.ca)?;
        let (cluster, is_taken) = (link.partner.cluster, link.status().take(summary, Instant::now()));
        if is_taken && (place != link.partner.place || self.replica.with_state(|state| state.awaits_partner(&cluster)))
        {
            self.commit(None, actor(&link.name), Federate::Heard { cluster, place }.into()).await?;
        }
        Ok(())
    }
}

pub(super) const BECAME_SECURE: &str = "the two became partners as open clusters, and this one is secure now; leave it, and join it again once it is secure";

/// A partner's actor name in the replicated log. The space distinguishes it from any user name.
pub(super) fn actor(name: &str) -> String {
    format!("cluster {name}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_partner_link_keeps_the_newest_summary_whatever_the_arrival_order() {
        let summary = |(generation, position)| v1::ClusterSummary { generation, position, ..Default::default() };
        let now = Instant::now();
        for order in [[(0, 9), (1, 2), (1, 3)], [(1, 3), (0, 9), (1, 2)], [(1, 2), (1, 3), (0, 9)]] {
            let mut status = LinkStatus::default();
            assert!(status.is_silent(now));
            for age in order {
                status.take(summary(age), now);
            }
            assert_eq!(status.heard, Some((summary((1, 3)), now)));
            assert!(!status.take(summary((0, 9)), now + SUMMARY_INTERVAL) && !status.is_silent(now + SUMMARY_INTERVAL));
            assert!(status.is_silent(now + SILENCE_TIMEOUT) && status.take(summary((0, 9)), now + SILENCE_TIMEOUT));
        }
    }

    #[tokio::test]
    async fn a_partner_is_refused_by_the_last_version_that_it_stated() {
        let place = statemachine::record::PartnerEndpoints::default();
        let partner = Partner::new([1; 16], statemachine::record::PairKey([2; 16]), Vec::new(), place);
        let link = PartnerLink::new("own", "east", &partner, None).unwrap();
        assert!(link.check_release().await.is_ok(), "silence is no evidence");
        for (version, is_served) in [("0.2.0", false), ("0.5.0", false), (vocabulary::release::PREVIOUS, true)] {
            link.status().version = Some(version.to_owned());
            assert_eq!(link.check_release().await.is_ok(), is_served, "{version}");
        }
    }
}
