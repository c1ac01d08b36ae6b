//! After a failed preflight check, asks other eligible nodes whether they have the missing working directory,
//! environment or program.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use proto::v1::agent_files_client::AgentFilesClient;
use proto::{Client, Identity, v1};
use statemachine::nodes::fit;
use statemachine::record::Node;
use statemachine::spec::{HostResources, Shape};
use statemachine::{NodeId, State, Token};
use tokio::task::JoinSet;
use trust::Tls;

use crate::leader::LeaderContext;

/// Timeout for the whole search. It must stay below the two seconds that the requesting agent waits.
const SEARCH_TIMEOUT: Duration = Duration::from_millis(1_200);
/// Maximum number of nodes queried at once.
const MAX_CONCURRENT_QUERIES: usize = 64;
/// How long a failed search is cached for jobs with the same requirement.
const NEGATIVE_CACHE_TTL: Duration = Duration::from_secs(10);
/// A node that has been silent for longer is not waited for.
const MAX_SILENCE_MS: u64 = 600_000;
/// Maximum consecutive requeues of a job while a candidate node is unresponsive: about two minutes at the usual
/// backoff.
const MAX_REQUEUES: u16 = 7;

/// The missing prerequisite, the job's user and its shape.
type SearchKey = (String, String, Shape);

/// Recent searches that found no node.
#[derive(Default)]
pub struct NegativeCache(Mutex<BTreeMap<SearchKey, Instant>>);

impl NegativeCache {
    fn has(&self, key: &SearchKey) -> bool {
        let mut known = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        known.retain(|_, at| at.elapsed() < NEGATIVE_CACHE_TTL);
        known.contains_key(key)
    }

    fn note(&self, key: SearchKey) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).insert(key, Instant::now());
    }
}

/// The nodes to ask for an attempt.
struct Search {
    shape: Shape,
    /// Number of nodes that must have the prerequisite.
    needed: usize,
    addresses: Vec<String>,
    /// Whether a recently silent node might have the prerequisite.
    is_unsure: bool,
    may_wait: bool,
}

impl LeaderContext {
    /// Searches for other nodes for an attempt whose node `lacks` a prerequisite. `body` is the job as agents see it.
    pub async fn search_other_nodes(&self, at: (NodeId, Token), lacks: String, body: v1::JobBody) -> v1::SeekReply {
        let Some(search) = self.search(&self.replica.state(), at) else { return v1::SeekReply::default() };
        let key = (lacks, body.user.clone(), search.shape.clone());
        if self.nowhere.has(&key) {
            return v1::SeekReply::default();
        }
        let (has_all, is_unsure) = search.ask(&body, self.replica.tls()).await;
        if has_all >= search.needed {
            return v1::SeekReply { elsewhere: true, later: false };
        }
        let later = is_unsure && search.may_wait;
        if !later {
            self.nowhere.note(key);
        }
        v1::SeekReply { elsewhere: false, later }
    }

    /// Selects the nodes to query; `None` if the requester holds no part of this attempt.
    fn search(&self, state: &State, (requester, token): (NodeId, Token)) -> Option<Search> {
        let lease = &state.leases.get(&token)?.value;
        if !lease.parts.iter().any(|part| part.node == requester) {
            return None;
        }
        let gpus = lease.parts.iter().map(|part| part.gpu_order.len()).sum();
        let spec = &state.jobs.get(&lease.task.job)?.value.spec;
        // Other nodes need not have the GPUs that came with whole nodes.
        let gpus = if spec.shape.host == HostResources::Whole { spec.shape.gpus() as usize } else { gpus };
        let shape = spec.shape_of(lease.parts.len(), gpus)?.into_owned();
        let (silent_nodes, now_ms) = (self.silent_nodes(state), self.now_ms());
        let others = state.nodes.iter().filter(|(id, node)| **id != requester && could_run(&node.value, &shape));
        let (silent, heard): (Vec<_>, Vec<_>) = others.partition(|(id, _)| silent_nodes.contains(*id));
        let lease_tracker = self.lease_tracker();
        let may_return = |id: &NodeId| lease_tracker.heard_ms_ago(*id, now_ms).unwrap_or(now_ms) < MAX_SILENCE_MS;
        Some(Search {
            needed: lease.parts.len(),
            addresses: heard.into_iter().map(|(_, node)| node.value.address.clone()).collect(),
            is_unsure: silent.into_iter().any(|(id, _)| may_return(id)),
            may_wait: state.tasks.get(&lease.task).is_none_or(|task| task.value.excused_in_row < MAX_REQUEUES),
            shape,
        })
    }
}

/// Whether the node could hold a part of the job, were it idle.
fn could_run(node: &Node, shape: &Shape) -> bool {
    let (cores, mem_mib) = fit::request_on(node, shape);
    let has_room = fit::cores_of(&node.cores_by_numa) >= cores && node.mem_mib >= mem_mib;
    has_room && shape.allows(node) && fit::present_gpus(node, &shape.gpu_types).count_ones() >= shape.gpus_per_node()
}

impl Search {
    /// Counts the nodes that have all prerequisites, stopping at `needed`. Also returns whether any result is unknown.
    async fn ask(&self, body: &v1::JobBody, tls: Option<Tls>) -> (usize, bool) {
        let (mut has_all, mut is_unsure) = (0, self.is_unsure);
        let (mut left, mut queries) = (self.addresses.clone().into_iter(), JoinSet::new());
        for address in left.by_ref().take(MAX_CONCURRENT_QUERIES) {
            queries.spawn(ask(address, body.clone(), tls.clone()));
        }
        let began = Instant::now();
        while has_all < self.needed {
            match tokio::time::timeout(SEARCH_TIMEOUT.saturating_sub(began.elapsed()), queries.join_next()).await {
                Ok(Some(Ok(Some(true)))) => has_all += 1,
                Ok(Some(Ok(Some(false)))) => {}
                Ok(Some(_)) => is_unsure = true,
                Ok(None) => break,
                Err(_) => return (has_all, true),
            }
            if let Some(address) = left.next() {
                queries.spawn(ask(address, body.clone(), tls.clone()));
            }
        }
        (has_all, is_unsure)
    }
}

/// Whether the node has all that the job needs; `None` = its agent does not answer.
async fn ask(address: String, body: v1::JobBody, tls: Option<Tls>) -> Option<bool> {
    let client = Client::new(Vec::new(), Identity::default().trusting(tls));
    let mut agent = AgentFilesClient::new(client.transport_to_agent(&address).ok()?);
    let reply = agent.look(v1::LookRequest { body: Some(body) }).await.ok()?;
    Some(reply.into_inner().has_all)
}
