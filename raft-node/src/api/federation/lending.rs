//! The leader's loops for loans: it settles with each partner, takes back what is overdue, and lends what waits.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use scheduling::Cache;
use scheduling::spillover::{self, CandidatePartner, Estimate, SpilloverGroup};
use statemachine::federation::Federate;
use statemachine::federation::loans::Lend;
use statemachine::{JobId, State};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::estimates::{needs, request_estimate};
use super::links::PartnerLink;
use super::user_service::depart;
use crate::api::Api;
use crate::leader::LeaderContext;
use crate::leader::liveness::HEARTBEAT_TIMEOUT_MS;
use crate::leader::timer::ACTOR;

/// Interval between lending rounds, and between ledgers while loans are open.
const ACTIVE_INTERVAL: Duration = Duration::from_millis(250);
/// Interval between ledgers without loans.
const IDLE_INTERVAL: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// A loop pauses for this multiple of the time that its work took.
const PAUSE_FACTOR: u32 = 4;
/// Maximum number of job groups for which one round requests estimates.
const MAX_PARTIES_PER_ROUND: usize = 4;
/// Maximum delay before a repeatedly declined job is offered again.
const MAX_LENDING_BACKOFF: Duration = Duration::from_secs(64);

/// State kept between lending rounds.
#[derive(Default)]
struct LendingState {
    count: usize,
    cache: Cache,
    /// Recently lent jobs: when each was lent, and its backoff if it is returned.
    lent: BTreeMap<JobId, (Instant, Duration)>,
}

impl Api {
    /// Runs the lending loops whenever this replica leads and has partners. Never returns.
    pub(in crate::api) async fn run_lending(self) {
        loop {
            sleep(RETRY_DELAY).await;
            let context = self.board.context().filter(|_| self.replica.with_state(|state| !state.partners.is_empty()));
            let Some(context) = context else { continue };
            tokio::select! {
                () = context.term_ended() => {}
                () = self.keep_settling(&context) => {}
                () = self.keep_lending(&context) => {}
            }
        }
    }

    /// Runs one settlement task per partner. Returns only once all tasks have ended too, since a task notifies its
    /// partner after removing it.
    async fn keep_settling(&self, context: &Arc<LeaderContext>) {
        let (mut tasks, mut running) = (JoinSet::new(), BTreeMap::new());
        while !tasks.is_empty() || self.replica.with_state(|state| !state.partners.is_empty()) {
            while tasks.try_join_next().is_some() {}
            running.retain(|_, task: &mut tokio::task::AbortHandle| !task.is_finished());
            for PartnerLink { name, .. } in self.links() {
                let settle = || tasks.spawn(self.clone().settle_with(context.clone(), name.clone()));
                running.entry(name.clone()).or_insert_with(settle);
            }
            let overdue = {
                let mut lender = context.lender();
                lender.due(&self.replica.state(), context.now_ms())
            };
            for change in overdue {
                // On failure, the command is due again in the next round.
                let _ = self.commit_in(context, ACTOR.to_owned(), change).await;
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Exchanges ledgers with a partner until the partnership ends.
    async fn settle_with(self, context: Arc<LeaderContext>, name: String) {
        while let Some(link) = self.link(&name) {
            let began = Instant::now();
            let sent = self.send_ledger(&context, &link).await;
            link.note_ledger(sent.as_ref().err(), began.elapsed());
            if link.partner.is_leaving
                && !self.replica.with_state(|state| state.has_dealings(&name))
                && self.commit_in(&context, ACTOR.to_owned(), Federate::Leave { name: name.clone() }).await.is_ok()
            {
                depart(&link.client, link.proof.clone()).await;
            }
            let pause = sent.map_or(RETRY_DELAY, |has_loans| if has_loans { ACTIVE_INTERVAL } else { IDLE_INTERVAL });
            // New loans cut the pause short.
            let _ = tokio::time::timeout(pause, link.has_offers.notified()).await;
        }
    }

    async fn keep_lending(&self, context: &LeaderContext) {
        let mut rounds = LendingState::default();
        loop {
            let state = self.state_now();
            let pause = match state.index.leavers.is_empty() || state.is_restore_unconfirmed() {
                true => ACTIVE_INTERVAL,
                false => self.lend(context, state, &mut rounds).await,
            };
            sleep(pause).await;
        }
    }

    /// Returns the time until the next round.
    async fn lend(&self, context: &LeaderContext, state: State, rounds: &mut LendingState) -> Duration {
        let links: Vec<PartnerLink> = self.links().into_iter().filter(PartnerLink::takes_guests).collect();
        let partners: Vec<CandidatePartner> = links.iter().map(PartnerLink::prospect).collect();
        if partners.is_empty() {
            return RETRY_DELAY;
        }
        let began = Instant::now();
        let mut parties = self.parties(context, &state, rounds).await;
        let rest = began.elapsed() * PAUSE_FACTOR;
        let first = (rounds.count * MAX_PARTIES_PER_ROUND).checked_rem(parties.len()).unwrap_or(0);
        parties.rotate_left(first);
        rounds.count += 1;
        let mut pause = RETRY_DELAY;
        for party in parties.iter().take(MAX_PARTIES_PER_ROUND) {
            let Some((link, lends)) = self.lends_of(&state, party, (&links, &partners)).await else { continue };
            // Arrays get no backoff, since their next task is a different job.
            let is_plain = |job: &JobId| state.jobs.get(job).is_some_and(|job| job.value.array().is_none());
            for job in lends.iter().map(|lend| lend.job).filter(is_plain) {
                let rest = rounds.lent.get(&job).map_or(RETRY_DELAY, |(_, rest)| (*rest * 2).min(MAX_LENDING_BACKOFF));
                rounds.lent.insert(job, (Instant::now(), rest));
            }
            if self.commit_in(context, ACTOR.to_owned(), Federate::Lend(lends)).await.is_ok() {
                link.has_offers.notify_one();
                pause = ACTIVE_INTERVAL;
            }
        }
        pause.max(rest)
    }

    async fn parties(&self, context: &LeaderContext, state: &State, rounds: &mut LendingState) -> Vec<SpilloverGroup> {
        rounds.lent.retain(|_, (at, _)| at.elapsed() < 4 * MAX_LENDING_BACKOFF);
        let mut outlook = None;
        // A new leader does not know yet which nodes are alive.
        let knows_machines = context.now_ms() > HEARTBEAT_TIMEOUT_MS || context.unusable(state).is_empty();
        if knows_machines && spillover::needs_forecast(state) {
            let (state, silent_nodes, mut cache) =
                (state.clone(), self.silent_nodes(state), std::mem::take(&mut rounds.cache));
            let planned =
                tokio::task::spawn_blocking(move || (spillover::outlook(&state, &mut cache, &silent_nodes), cache));
            if let Ok((made, cache)) = planned.await {
                (outlook, rounds.cache) = (Some(made), cache);
            }
        }
        spillover::spillover_groups(state, outlook.as_ref(), |job| {
            rounds.lent.get(&job).is_some_and(|(at, rest)| at.elapsed() < *rest)
        })
    }

    /// Requests start estimates for a group of jobs, and chooses the partner to lend them to.
    async fn lends_of<'a>(
        &self,
        state: &State,
        party: &SpilloverGroup,
        (links, partners): (&'a [PartnerLink], &[CandidatePartner]),
    ) -> Option<(&'a PartnerLink, Vec<Lend>)> {
        let needs = needs(state, *party.jobs.first()?)?;
        let link = |name: &str| links.iter().find(|link| link.name == name);
        // Skip partners with unacknowledged loans, which their estimates would not include.
        let now = self.replica.state();
        let has_answered =
            |link: &&PartnerLink| now.loans_to(link.partner.cluster).all(|(_, _, loan)| loan.seen.is_some());
        let candidates = party.partners_to_query(partners, RandomState::new().hash_one(()));
        let candidates =
            candidates.into_iter().filter_map(|partner| Some((partner, link(&partner.name).filter(has_answered)?)));
        let (candidates, queries): (Vec<&CandidatePartner>, Vec<_>) =
            candidates.map(|(partner, link)| (partner, request_estimate(link.clone(), needs.clone()))).unzip();
        let answers = candidates.into_iter().zip(join_all(queries).await).filter(|(_, start)| start.trouble.is_empty());
        let answers: Vec<(&CandidatePartner, Estimate)> = answers
            .map(|(partner, start)| (partner, Estimate { start_ms: start.latest_ms, free_gpus: start.free_gpus }))
            .collect();
        let choice = party.choose(partners, &answers)?;
        let lend = |job: &JobId| Lend { job: *job, partner: choice.partner.clone(), within_ms: choice.within_ms };
        Some((link(&choice.partner)?, party.jobs.iter().take(choice.jobs).map(lend).collect()))
    }
}
