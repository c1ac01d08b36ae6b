//! Repeated corruption at rest, under load: one of three replicas is killed, damaged and restarted. It must either
//! refuse the files by name, and then rejoin as a new replica, or rebuild what it lost. After each round nothing
//! acknowledged may be lost, and the replicas must be equal.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::checkers::replica_checks::{self, Digests};
use crate::cluster::{Cluster, Setup, WAIT_TIMEOUT};
use crate::faults::damage_and_repair;
use crate::faults::file_damage::{Damage, Outcome};
use crate::verdict::Finding::{self, Violation};
use crate::verdict::Verdict;
use crate::workloads::submissions::{Ack, Load};

const REPLICAS: usize = 3;
const CLIENTS: usize = 4;
/// Submissions acknowledged before the next damage, so that there is something new to damage.
const ACKS_BETWEEN: usize = 60;
/// Low enough that a few rounds produce two snapshots and purge the log before them.
const SNAPSHOT_ENTRIES: &str = "120";
/// The number of submissions that are resent after each round.
const RESENT_SUBMISSIONS: usize = 10;
/// Ineffective corruptions allowed per effective one, since some bits of an image are unused.
const MAX_INEFFECTIVE_RATIO: usize = 3;

#[derive(Clone, Debug)]
pub struct Plan {
    /// The number of effective corruptions to inject.
    pub times: usize,
    pub seed: u64,
    /// A planted bug, for a binary that was built with them.
    pub planted: Option<String>,
}

pub async fn run(plan: &Plan) -> Verdict {
    let mut verdict = Verdict::default();
    let began = Instant::now();
    let mut seen: BTreeMap<Damage, BTreeMap<&'static str, usize>> = BTreeMap::new();
    let (mut acks, mut digests, mut token, mut took) = (Vec::new(), Digests::default(), 0, 0);
    let flags = ["--snapshot-entries", SNAPSHOT_ENTRIES].map(str::to_owned).to_vec();
    let env = plan.planted.iter().map(|bug| ("ARES_PLANTED".to_owned(), bug.clone())).collect();
    match Cluster::with(Setup { env, flags, ..Setup::with_replicas(REPLICAS) }).await {
        Err(error) => verdict.empty.push(format!("the cluster did not start: {error}")),
        Ok(mut cluster) => {
            let mut rng = StdRng::seed_from_u64(plan.seed);
            for nth in 0..plan.times * MAX_INEFFECTIVE_RATIO {
                if took == plan.times || !verdict.is_valid() {
                    break;
                }
                let damage = Damage::ALL[nth % Damage::ALL.len()];
                match run_round(&mut cluster, damage, &mut acks, &mut rng).await {
                    Err(finding) => verdict.record(Err(finding.during(&format!("time {}", nth + 1)))),
                    Ok(outcome) => {
                        took += usize::from(!matches!(outcome, None | Some(Outcome::Unnoticed)));
                        *seen.entry(damage).or_default().entry(word(&outcome)).or_default() += 1;
                        let held = check_invariants(&cluster, &acks, &mut token, &mut digests).await;
                        let occasion = format!("after {} (time {})", damage.name(), nth + 1);
                        verdict.record(held.map_err(|finding| finding.during(&occasion)));
                    }
                }
            }
        }
    }
    if took < plan.times {
        verdict.empty.push(format!("{took} of {} damages took effect", plan.times));
    }
    verdict.figure("damages that took effect", took);
    for (damage, outcomes) in &seen {
        let outcomes: Vec<String> = outcomes.iter().map(|(word, times)| format!("{times} {word}")).collect();
        verdict.figure(damage.name(), outcomes.join(", "));
    }
    verdict.figure("acknowledged", acks.len());
    verdict.figure("digests compared", digests.count());
    verdict.figure("seconds", began.elapsed().as_secs());
    verdict
}

fn word(outcome: &Option<Outcome>) -> &'static str {
    match outcome {
        Some(Outcome::Refused) => "refused by name, joined again",
        Some(Outcome::Rebuilt) => "had from elsewhere",
        Some(Outcome::Unnoticed) => "without effect",
        None => "with nothing to damage yet",
    }
}

/// Damages one replica's files under load.
async fn run_round(
    cluster: &mut Cluster,
    damage: Damage,
    acks: &mut Vec<Ack>,
    rng: &mut StdRng,
) -> Result<Option<Outcome>, Finding> {
    let load = Load::start(&cluster.client(), CLIENTS);
    load.more(ACKS_BETWEEN, Duration::from_secs(60)).await?;
    let mended = damage_and_repair(cluster, rng.random_range(0..REPLICAS), damage, rng).await;
    acks.extend(load.finish().await);
    mended
}

async fn check_invariants(
    cluster: &Cluster,
    acks: &[Ack],
    token: &mut u64,
    digests: &mut Digests,
) -> Result<(), Finding> {
    cluster.try_until("a replica leads", WAIT_TIMEOUT, async |cluster| cluster.leader().await.is_some()).await?;
    // A replica that was just mended may be behind for a while.
    cluster.try_settle().await.map_err(Violation)?;
    replica_checks::nothing_lost(cluster, acks).await?;
    replica_checks::request_once(&cluster.client(), &acks[acks.len().saturating_sub(RESENT_SUBMISSIONS)..]).await?;
    let minted = replica_checks::mint_token(&cluster.client()).await.map_err(|error| error.to_string())?;
    if minted <= *token {
        return Err(Violation(format!("token_grows: token {minted} was given after {token} had been")));
    }
    *token = minted;
    replica_checks::replicas_equal(cluster, digests).await
}
