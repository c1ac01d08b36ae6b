//! After a failed preflight check, asks other eligible nodes whether they have the missing working directory,
//! environment or program.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use proto::v1::agent_files_client::AgentFilesClient;
use proto::{Client, Identity, v1};
use statemachine::nodes::fit;
use statemachine::record::Node;
use statemachine::spec::Shape;
use statemachine::{NodeId, State, Token};
use tokio::task::JoinSet;
use trust::Tls;

use crate::leader::LeaderContext;

/// How long the machines have to answer. An agent waits for two seconds.
const SEARCH_TIMEOUT: Duration = Duration::from_millis(1_200);
/// Machines that are asked at a time.
const MAX_CONCURRENT_QUERIES: usize = 64;
/// How long a search that found nothing stands for jobs that need the same.
const NEGATIVE_CACHE_TTL: Duration = Duration::from_secs(10);
/// A machine that has been silent for longer is not waited for.
const MAX_SILENCE_MS: u64 = 600_000;
/// So many attempts of a job in a row are given back for a machine that does not answer: for about two minutes, by the
/// usual waits.
const MAX_REQUEUES: u16 = 7;

/// What was sought: its name, the job's user and its shape.
type SearchKey = (String, String, Shape);

/// What no machine had lately.
#[derive(Default)]
pub struct NegativeCache(Mutex<BTreeMap<SearchKey, Instant>>);

impl NegativeCache {
    fn has(&self, sought: &SearchKey) -> bool {
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        known.retain(|_, at| at.elapsed() < NEGATIVE_CACHE_TTL);
        known.contains_key(sought)
    }

    fn note(&self, sought: SearchKey) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).insert(sought, Instant::now());
    }
}

/// The machines to ask for an attempt.
struct Search {
    shape: Shape,
    /// As many machines must have it.
    needed: usize,
    addresses: Vec<String>,
    /// Another machine may have it, and has been silent for a short time.
    is_unsure: bool,
    may_wait: bool,
}

impl LeaderContext {
    /// What becomes of an attempt that this machine can't start for want of `lacks`. `body`: what agents are shown of its job.
    pub async fn search_other_nodes(&self, at: (NodeId, Token), lacks: String, body: v1::JobBody) -> v1::SeekReply {
        let Some(search) = self.search(&self.replica.state(), at) else { return v1::SeekReply::default() };
        let sought = (lacks, body.user.clone(), search.shape.clone());
        if self.nowhere.has(&sought) {
            return v1::SeekReply::default();
        }
        let (has_all, is_unsure) = search.ask(&body, self.replica.tls()).await;
        if has_all >= search.needed {
            return v1::SeekReply { elsewhere: true, later: false };
        }
        let later = is_unsure && search.may_wait;
        if !later {
            self.nowhere.note(sought);
        }
        v1::SeekReply { elsewhere: false, later }
    }

    /// `None`: the machine has no such attempt.
    fn search(&self, state: &State, (asker, token): (NodeId, Token)) -> Option<Search> {
        let lease = &state.leases.get(&token)?.value;
        if !lease.parts.iter().any(|part| part.node == asker) {
            return None;
        }
        let gpus = lease.parts.iter().map(|part| part.gpu_order.len()).sum();
        let shape = state.jobs.get(&lease.task.job)?.value.spec.shape_of(lease.parts.len(), gpus)?.into_owned();
        let (unheard, now_ms) = (self.silent_nodes(state), self.now_ms());
        let others = state.nodes.iter().filter(|(id, node)| **id != asker && could_run(&node.value, &shape));
        let (silent, heard): (Vec<_>, Vec<_>) = others.partition(|(id, _)| unheard.contains(*id));
        let keeper = self.lease_tracker();
        let may_return = |id: &NodeId| keeper.heard_ms_ago(*id, now_ms).unwrap_or(now_ms) < MAX_SILENCE_MS;
        Some(Search {
            needed: lease.parts.len(),
            addresses: heard.into_iter().map(|(_, node)| node.value.address.clone()).collect(),
            is_unsure: silent.into_iter().any(|(id, _)| may_return(id)),
            may_wait: state.tasks.get(&lease.task).is_none_or(|task| task.value.excused_in_row < MAX_REQUEUES),
            shape,
        })
    }
}

/// Whether the machine could hold a part of the job, were it idle.
fn could_run(node: &Node, shape: &Shape) -> bool {
    let (cores, mem_mib) = fit::request_on(node, shape);
    let has_room = fit::cores_of(&node.cores_by_numa) >= cores && node.mem_mib >= mem_mib;
    has_room && shape.allows(node) && fit::present_gpus(node, &shape.gpu_types).count_ones() >= shape.gpus_per_node()
}

impl Search {
    /// How many machines have all that the job needs, and whether others may have it, too. Stops once there are enough.
    async fn ask(&self, body: &v1::JobBody, tls: Option<Tls>) -> (usize, bool) {
        let (mut has_all, mut is_unsure) = (0, self.is_unsure);
        let (mut left, mut asked) = (self.addresses.clone().into_iter(), JoinSet::new());
        for address in left.by_ref().take(MAX_CONCURRENT_QUERIES) {
            asked.spawn(ask(address, body.clone(), tls.clone()));
        }
        let began = Instant::now();
        while has_all < self.needed {
            match tokio::time::timeout(SEARCH_TIMEOUT.saturating_sub(began.elapsed()), asked.join_next()).await {
                Ok(Some(Ok(Some(true)))) => has_all += 1,
                Ok(Some(Ok(Some(false)))) => {}
                Ok(Some(_)) => is_unsure = true,
                Ok(None) => break,
                Err(_) => return (has_all, true),
            }
            if let Some(address) = left.next() {
                asked.spawn(ask(address, body.clone(), tls.clone()));
            }
        }
        (has_all, is_unsure)
    }
}

/// Whether the machine has all that the job needs; `None` = its agent does not answer, or is of an earlier release.
async fn ask(address: String, body: v1::JobBody, tls: Option<Tls>) -> Option<bool> {
    let client = Client::new(Vec::new(), Identity::default().trusting(tls));
    let mut agent = AgentFilesClient::new(client.transport_to_agent(&address).ok()?);
    let reply = agent.look(v1::LookRequest { body: Some(body) }).await.ok()?;
    Some(reply.into_inner().has_all)
}
