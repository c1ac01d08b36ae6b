//! Sends each request id many times concurrently, through every replica, while leaders are killed. Ids and jobs must
//! map one to one, whichever replica responds.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use proto::{Client, v1};
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;

use crate::checkers::replica_checks;
use crate::cluster::{Cluster, Setup, WAIT_TIMEOUT};
use crate::verdict::Finding::{self, Violation};
use crate::verdict::Verdict;
use crate::workloads::submissions::submission;

const CLIENTS: usize = 64;
/// The number of ids whose duplicates are shuffled together, chosen so that duplicates of one id overlap in flight.
const SHUFFLED: usize = 16;
/// The maximum interval between leader kills, which is shorter than a client's timeout.
const BETWEEN_KILLS_MS: u64 = 2_500;

#[derive(Clone, Debug)]
pub struct Plan {
    pub ids: usize,
    /// How often each id is sent.
    pub times: usize,
    pub seed: u64,
    /// A planted bug, for a binary that was built with them.
    pub planted: Option<String>,
}

/// The response to one copy of a request.
struct SubmitResponse {
    id: usize,
    job: u64,
    replayed: bool,
}

pub async fn run(plan: &Plan) -> Verdict {
    let mut verdict = Verdict::default();
    let began = Instant::now();
    let env = plan.planted.iter().map(|bug| ("ARES_PLANTED".to_owned(), bug.clone())).collect();
    let mut cluster = match Cluster::with(Setup { env, ..Setup::with_replicas(3) }).await {
        Ok(cluster) => cluster,
        Err(error) => {
            verdict.empty.push(format!("the cluster did not start: {error}"));
            return verdict;
        }
    };
    let mut rng = StdRng::seed_from_u64(plan.seed);
    let (sendings, requests) = (sendings(plan, &mut rng), (0..plan.ids).map(|_| submission()).collect::<Vec<_>>());
    let mut load = Senders::start(&cluster, sendings, requests);
    let kills = kill_leaders(&mut cluster, &load, &mut rng).await;
    if kills.is_err() {
        // Without a leader, each of the remaining requests would wait for its timeouts.
        load.stop();
    }
    let answers = load.finish().await;
    match kills {
        Ok(kills) => {
            verdict.figure("leaders killed", kills);
            if kills < 3 {
                verdict.empty.push(format!("{kills} leaders were killed meanwhile: send more"));
            }
        }
        Err(finding) => verdict.record(Err(finding)),
    }
    let expected = plan.ids * plan.times;
    if answers.len() < expected {
        verdict.empty.push(format!("{} of {expected} submissions were answered", answers.len()));
    }
    verdict.check(one_job_an_id(plan, &answers));
    verdict.record(as_many_jobs_as_ids(&cluster, plan, &answers).await);
    verdict.figure("request ids", plan.ids);
    verdict.figure("submissions answered", answers.len());
    verdict.figure("answered as a repetition", answers.iter().filter(|answer| answer.replayed).count());
    verdict.figure("jobs", answers.iter().map(|answer| answer.job).collect::<BTreeSet<_>>().len());
    verdict.figure("seconds", began.elapsed().as_secs());
    verdict
}

/// The ids in the order in which they are sent.
fn sendings(plan: &Plan, rng: &mut StdRng) -> Vec<usize> {
    let ids: Vec<usize> = (0..plan.ids).collect();
    let mut all = Vec::with_capacity(plan.ids * plan.times);
    for some in ids.chunks(SHUFFLED) {
        let from = all.len();
        all.extend(some.iter().flat_map(|id| std::iter::repeat_n(*id, plan.times)));
        all[from..].shuffle(rng);
    }
    all
}

/// Clients that drain a shared queue of requests.
struct Senders {
    next: Arc<AtomicUsize>,
    count: usize,
    clients: JoinSet<Vec<SubmitResponse>>,
}

impl Senders {
    fn start(cluster: &Cluster, sendings: Vec<usize>, requests: Vec<v1::SubmitJobRequest>) -> Self {
        let (next, count) = (Arc::new(AtomicUsize::new(0)), sendings.len());
        let (sendings, requests) = (Arc::new(sendings), Arc::new(requests));
        let mut clients = JoinSet::new();
        for at in 0..CLIENTS {
            let (next, sendings, requests) = (next.clone(), sendings.clone(), requests.clone());
            let client = cluster.client_from(at % cluster.addresses.len());
            clients.spawn(async move {
                let mut answers = Vec::new();
                while let Some(id) = sendings.get(next.fetch_add(1, Ordering::Relaxed)) {
                    answers.extend(send(&client, *id, &requests[*id]).await);
                }
                answers
            });
        }
        Self { next, count, clients }
    }

    fn are_done(&self) -> bool {
        self.next.load(Ordering::Relaxed) >= self.count
    }

    /// Sends no further request.
    fn stop(&self) {
        self.next.store(self.count, Ordering::Relaxed);
    }

    async fn finish(&mut self) -> Vec<SubmitResponse> {
        let mut answers = Vec::new();
        while let Some(some) = self.clients.join_next().await {
            answers.extend(some.expect("no client panics"));
        }
        answers
    }
}

/// Retries until there is a response, as a user's script would. `None`, after several timeouts, is inconclusive.
async fn send(client: &Client, id: usize, request: &v1::SubmitJobRequest) -> Option<SubmitResponse> {
    for _ in 0..5 {
        if let Ok(reply) = client.submit_job(request.clone()).await {
            return Some(SubmitResponse { id, job: reply.job_id, replayed: reply.replayed });
        }
    }
    None
}

/// Keeps killing and restarting the leader until everything was sent. Returns the number of kills.
async fn kill_leaders(cluster: &mut Cluster, load: &Senders, rng: &mut StdRng) -> Result<usize, Finding> {
    let mut kills = 0;
    while !load.are_done() {
        // Any term will do: a replica that has just won can still lose to another one in the same term.
        let (leader, _) = cluster.find_leader(0, WAIT_TIMEOUT).await?;
        tokio::time::sleep(Duration::from_millis(rng.random_range(500..BETWEEN_KILLS_MS))).await;
        if load.are_done() {
            break;
        }
        cluster.kill_replica(leader);
        kills += 1;
        tokio::time::sleep(Duration::from_millis(rng.random_range(0..500))).await;
        cluster.restart_replica(leader);
    }
    cluster.find_leader(0, WAIT_TIMEOUT).await?;
    Ok(kills)
}

/// `request_once`: all responses to an id name one job, no two ids share a job, and at most one is not a duplicate.
fn one_job_an_id(plan: &Plan, answers: &[SubmitResponse]) -> Result<(), String> {
    let (mut jobs, mut ids) = (BTreeMap::new(), BTreeMap::new());
    for answer in answers {
        let job = *jobs.entry(answer.id).or_insert(answer.job);
        if job != answer.job {
            return Err(format!("request_once: request {} is job {job} and job {}", answer.id, answer.job));
        }
        let id = *ids.entry(answer.job).or_insert(answer.id);
        if id != answer.id {
            return Err(format!("request_once: job {} is of request {id} and of request {}", answer.job, answer.id));
        }
    }
    let fresh = answers.iter().filter(|answer| !answer.replayed).count();
    // If the original response is lost with its leader, the retry is reported as a duplicate.
    if fresh > plan.ids {
        return Err(format!("request_once: {fresh} answers say that they are the first, of {} ids", plan.ids));
    }
    Ok(())
}

/// Checks that each replica has one job for each id. An id that got no response may have none.
async fn as_many_jobs_as_ids(cluster: &Cluster, plan: &Plan, answers: &[SubmitResponse]) -> Result<(), Finding> {
    let answered_ids = answers.iter().map(|answer| answer.id).collect::<BTreeSet<_>>().len();
    for at in cluster.running_replicas() {
        let jobs = replica_checks::count_jobs(&cluster.client_at(at)).await?;
        if !(answered_ids..=plan.ids).contains(&jobs) {
            return Err(Violation(format!("request_once: replica {at} has {jobs} jobs of {} requests", plan.ids)));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicate_jobs_are_detected() {
        let plan = Plan { ids: 2, times: 2, seed: 1, planted: None };
        let answers = |all: &[(usize, u64, bool)]| -> Vec<SubmitResponse> {
            all.iter().map(|&(id, job, replayed)| SubmitResponse { id, job, replayed }).collect()
        };
        let judge = |all: &[(usize, u64, bool)]| one_job_an_id(&plan, &answers(all));
        assert_eq!(judge(&[(0, 5, false), (0, 5, true), (1, 6, true), (1, 6, true)]), Ok(()));
        assert!(judge(&[(0, 5, false), (0, 7, true)]).unwrap_err().contains("job 5 and job 7"));
        assert!(judge(&[(0, 5, false), (1, 5, true)]).unwrap_err().contains("request 0 and of request 1"));
        assert!(judge(&[(0, 5, false), (0, 5, false), (1, 6, false)]).unwrap_err().contains("3 answers"));
    }

    #[test]
    fn each_request_id_is_sent_the_planned_number_of_times_in_shuffled_order() {
        let plan = Plan { ids: 40, times: 3, seed: 1, planted: None };
        let mut sent = sendings(&plan, &mut StdRng::seed_from_u64(1));
        assert_ne!(sent[..3], [0, 0, 0], "in another order than by id");
        sent.sort_unstable();
        assert_eq!(sent, (0..40).flat_map(|id| [id; 3]).collect::<Vec<_>>());
    }
}
