//! What a ledger changes in a partner, and what the partner answers.

use std::collections::BTreeSet;

use planted::{Bug, planted};

use super::{Holdings, Intake, Ledger, LedgerEntry, Statement};
use crate::apply::restore;
use crate::federation::MAX_PARTNERS;
use crate::id::*;
use crate::record::*;
use crate::state::State;

/// Maximum requested actions, and maximum archived loans, per command.
const MAX_CHANGES: usize = 1_024;
/// Approximate size limit of a statement's status updates after the first, since home applies them in one command.
const MAX_NEWS_BYTES: usize = 128 << 10;
/// Maximum node names reported for a superseded attempt.
const MAX_EARLIER_MACHINES: usize = 64;

impl State {
    /// One home's active or archived loans, oldest first.
    pub fn guests_of(&self, home: [u8; 16], is_filed: bool) -> impl DoubleEndedIterator<Item = (Token, &Guest)> {
        let key = |loan| GuestKey { home, is_filed, loan: Token(loan) };
        self.guests.range(key(0)..=key(u64::MAX)).map(|(key, guest)| (key.loan, guest))
    }

    pub fn guest(&self, home: [u8; 16], loan: Token) -> Option<(GuestKey, &Guest)> {
        let keys = [false, true].map(|is_filed| GuestKey { home, is_filed, loan });
        keys.into_iter().find_map(|key| Some((key, self.guests.get(&key)?)))
    }

    /// The token that the processes of a lease fence their writes with.
    pub fn fencing_token(&self, token: Token, lease: &Lease) -> Token {
        match self.jobs.get(&lease.task.job).and_then(|job| job.value.origin()) {
            Some(origin) if !planted(Bug::TokensOfThePartner) => {
                Token(origin.loan.0.saturating_add(u64::from(lease.attempt)))
            }
            _ => token,
        }
    }

    /// The named partner, unless it has been restored since `generation`.
    pub(crate) fn home_in(&self, name: &str, generation: Token) -> Option<&Partner> {
        self.partners.get(&name.to_owned()).filter(|home| generation >= home.generation || planted(Bug::OldHomeHeard))
    }

    /// `None` if the ledger changes nothing.
    pub fn intake(&self, name: &str, ledger: &Ledger) -> Option<Intake> {
        let home = self.home_in(name, ledger.generation)?;
        let is_new = |loan: Token| loan > home.refused && self.guest(home.cluster, loan).is_none();
        let is_wanted = |open: &LedgerEntry| {
            open.wish == Wish::Keep
                && open.seen.is_none()
                && open.loan > ledger.generation
                && self.is_for_me(open.to_generation)
        };
        let unwanted = ledger.loans.iter().filter(|open| is_new(open.loan) && !is_wanted(open));
        let refuses = unwanted.map(|open| open.loan).max().filter(|_| !planted(Bug::UnknownIsBack));
        let mut intake = Intake {
            generation: ledger.generation,
            partners: partners_after(home, ledger)
                .filter(|names| *names != home.partners)
                .map(|names| (names, ledger.upto)),
            offers: ledger.offers.iter().filter(|offer| is_new(offer.origin.loan)).cloned().collect(),
            refuses: refuses.unwrap_or_default(),
            ..Intake::default()
        };
        for (loan, guest) in self.guests_of(home.cluster, false) {
            let open = ledger.loans.binary_search_by_key(&loan, |open| open.loan).ok().map(|at| ledger.loans[at]);
            let is_over = open.is_none() && loan <= ledger.upto && !ledger.is_asking;
            let wish = open.map_or(if is_over { Wish::Cancel } else { Wish::Keep }, |open| open.wish);
            match guest.last {
                Some(_) if is_over && intake.over.len() < MAX_CHANGES => intake.over.push(loan),
                // A cancel would overwrite a result from before the restore. Home repeats it with each ledger.
                None if self.may_recover_result(guest.job) => {}
                None if wish > guest.wish && intake.wishes.len() < MAX_CHANGES => intake.wishes.push((loan, wish)),
                _ => {}
            }
        }
        (ledger.generation > home.generation || intake != Intake { generation: ledger.generation, ..Intake::default() })
            .then_some(intake)
    }

    pub(crate) fn is_for_me(&self, to_generation: Token) -> bool {
        to_generation == self.meta.federation.generation || planted(Bug::OfferToAnyLife)
    }

    /// The response to a ledger whose intake was applied; `None` if the ledger predates a restore of home.
    pub fn statement(&self, name: &str, ledger: &Ledger) -> Option<Statement> {
        let home = self.home_in(name, ledger.generation).filter(|home| home.generation >= ledger.generation)?;
        let generation = self.meta.federation.generation;
        let dead_ms = self.meta.restored_ms.map(|at_ms| at_ms.saturating_add(restore::lease_span_ms(ledger.lease_ms)));
        let may_be_alive = self.is_restore_unconfirmed() || dead_ms.is_some_and(|ms| self.meta.clock_ms < ms);
        let is_unsure = may_be_alive && !planted(Bug::NoSpan);
        let mut statement = Statement {
            generation,
            to_generation: ledger.generation,
            now_ms: self.meta.real_ms(),
            ..Default::default()
        };
        let mut bytes = 0;
        for open in &ledger.loans {
            let Some(mut news) = self.news_of(home, open) else { continue };
            // A result that an attempt produced rules out a later attempt.
            let is_sure = |end: &End| end.outcome.is_some_and(|outcome| outcome != TaskOutcome::Cancelled);
            let is_withheld =
                news.end.take_if(|end| is_unsure && open.to_generation != generation && !is_sure(end)).is_some();
            if is_withheld || news.end.is_none() && Some(news.stamp) <= open.seen {
                continue;
            }
            news.tried.retain(|tried| tried.attempt >= open.seen.map_or(0, |seen| seen.attempts));
            bytes += size_of_news(&news);
            if bytes > MAX_NEWS_BYTES && !statement.news.is_empty() {
                break;
            }
            statement.news.push(news);
        }
        statement.holdings = (ledger.is_asking && !is_unsure).then(|| self.holdings(home));
        Some(statement)
    }

    fn holdings(&self, home: &Partner) -> Holdings {
        let all = self.guests_of(home.cluster, false).chain(self.guests_of(home.cluster, true));
        let held = all
            .filter(|(_, guest)| !guest.has_gone_back() || guest.has_run())
            .map(|(loan, guest)| (loan, guest.home_job));
        Holdings { guests: held.collect(), has_more: false, partners: home.partners.clone() }
    }

    /// The status of a loan's guest; `None` if its offer has not arrived yet.
    fn news_of(&self, home: &Partner, open: &LedgerEntry) -> Option<GuestStatus> {
        let Some((_, guest)) = self.guest(home.cluster, open.loan) else {
            let why = match self.is_for_me(open.to_generation) {
                true => "it did not take the job",
                false => "it was restored from a copy without the job",
            };
            let end = Some(End { why: why.to_owned(), ..End::default() });
            let is_refused = open.loan <= home.refused || planted(Bug::UnknownIsBack) && open.wish != Wish::Keep;
            return is_refused.then(|| GuestStatus { loan: open.loan, end, ..GuestStatus::default() });
        };
        if guest.last.is_some() {
            return guest.last.clone();
        }
        (Some(self.stamp_of(guest.job)) > open.seen).then(|| self.news(open.loan, guest))
    }

    fn stamp_of(&self, id: JobId) -> GuestVersion {
        let Some(task) = self.tasks.get(&TaskKey::only(id)).map(|task| &task.value) else {
            return GuestVersion::default();
        };
        let stage = match self.lease_of(id).and_then(|token| self.leases.get(&token)) {
            Some(lease) if lease.value.started_ms.is_some() => Stage::Running,
            Some(_) => Stage::Starting,
            None => Stage::Over,
        };
        GuestVersion {
            attempts: task.attempt,
            stage,
            checkpoint_ms: task.checkpoint.as_ref().map_or(0, |it| it.clock_ms),
        }
    }

    /// The status of a guest whose job is in memory, without its result.
    pub(crate) fn news(&self, loan: Token, guest: &Guest) -> GuestStatus {
        let stamp = self.stamp_of(guest.job);
        let news = GuestStatus { loan, home_job: guest.home_job, guest: guest.job, stamp, ..GuestStatus::default() };
        let Some(task) = self.tasks.get(&TaskKey::only(guest.job)).map(|task| &task.value) else { return news };
        let past = task.attempts.iter().map(|row| {
            let named = if row.attempt == task.attempt { usize::MAX } else { MAX_EARLIER_MACHINES };
            RemoteAttempt {
                attempt: row.attempt,
                lease: row.token,
                nodes: row.nodes.iter().take(named).map(|id| (self.node_name(*id).to_owned(), Vec::new())).collect(),
                granted_ms: row.granted_ms,
                started_ms: row.started_ms,
                ended_ms: row.ended_ms,
                verdict: Some(row.verdict),
                exit: row.exit,
                text: row.text.clone(),
                consumed: Consumption { parts: Vec::new(), ..row.consumed },
                gpu_milli: row.gpu_milli,
                recorded_cause: row.recorded_cause,
            }
        });
        let live = self.lease_of(guest.job).and_then(|token| {
            let lease = &self.leases.get(&token)?.value;
            let machine = |part: &Part| (self.node_name(part.node).to_owned(), part.gpu_order.clone());
            Some(RemoteAttempt {
                attempt: lease.attempt,
                lease: token,
                nodes: lease.parts.iter().map(machine).collect(),
                granted_ms: lease.taken_ms(),
                started_ms: lease.began_ms(),
                gpu_milli: if self.meta.level >= 4 { lease.parts.iter().map(Part::gpu_milli).sum() } else { 0 },
                ..RemoteAttempt::default()
            })
        });
        let own = task.checkpoint.as_deref().filter(|checkpoint| checkpoint.attempt > 0);
        GuestStatus {
            tried: past.chain(live).collect(),
            retries: task.used.retries,
            gpu_ms: task.guest_gpu_ms(),
            checkpoint: own.map(|checkpoint| (checkpoint.path.clone(), checkpoint.step, checkpoint.attempt)),
            ..news
        }
    }
}

impl Guest {
    /// Whether a finished guest had an attempt. A restored home must learn that its own earlier attempts were given up.
    pub(crate) fn has_run(&self) -> bool {
        self.last.as_ref().is_some_and(|news| news.stamp.attempts > 0)
    }

    pub(crate) fn has_gone_back(&self) -> bool {
        self.last.as_ref().and_then(|news| news.end.as_ref()).is_some_and(|end| end.outcome.is_none())
    }
}

fn size_of_news(news: &GuestStatus) -> usize {
    let nodes =
        |tried: &RemoteAttempt| tried.nodes.iter().map(|(name, gpus)| name.len() + gpus.len() + 4).sum::<usize>();
    let tried: usize = news.tried.iter().map(|tried| 128 + tried.text.len() + nodes(tried)).sum();
    let why = news.end.as_ref().map_or(0, |end| end.why.len());
    128 + tried + why + news.checkpoint.as_ref().map_or(0, |(path, ..)| path.len())
}

/// Home's partners by this ledger; `None` if it is older than what is known. Two ledgers with the same newest token have no
/// order, so the names of both count.
fn partners_after(home: &Partner, ledger: &Ledger) -> Option<Vec<String>> {
    let known = home.partners.iter().filter(|_| ledger.upto == home.partners_upto);
    let names: BTreeSet<&String> = known.chain(&ledger.partners).collect();
    (!ledger.is_asking && ledger.upto >= home.partners_upto)
        .then(|| names.into_iter().take(2 * MAX_PARTNERS).cloned().collect())
}
