//! Ledgers and statements between the wire and the domain. What comes from a partner is bounded here, since it enters the log.

use proto::{error, reason, v1};
use statemachine::federation::MAX_PARTNERS;
use statemachine::federation::loans::{Holdings, Ledger, LedgerEntry, MAX_LOANS, MAX_OFFERS, Offer, Statement};
use statemachine::record::*;
use statemachine::{JobId, Token};
use tonic::Status;

use crate::api::jobs::view;
use crate::api::{causes, enum_names, spec};
use crate::leader::liveness::loan_expiry::LoanChallenge;

/// Longer names, texts and paths are truncated.
const MAX_TEXT_BYTES: usize = 1_024;
const VERDICTS: [VerdictKind; 9] = {
    use VerdictKind::*;
    [Succeeded, Failed, TimedOut, Cancelled, Lost, LaunchJob, LaunchNode, GpuFault, Preempted]
};
/// In the order of their numbers on the wire.
const WISHES: [Wish; 4] = [Wish::Keep, Wish::Return, Wish::Requeue, Wish::Cancel];
const STAGES: [Stage; 3] = [Stage::Starting, Stage::Running, Stage::Over];

fn wrong(what: &str) -> Status {
    error::refusal(reason::INVALID_ARGUMENT, what)
}

fn numbered<T: Copy>(all: &[T], number: i32, what: &str) -> Result<T, Status> {
    usize::try_from(number).ok().and_then(|at| all.get(at).copied()).ok_or_else(|| wrong(what))
}

/// Truncates a partner's text and replaces control characters, since it is shown in terminals and web pages.
fn sanitize(text: &str) -> String {
    text[..text.floor_char_boundary(MAX_TEXT_BYTES)].replace(char::is_control, " ")
}

fn names(names: &[String]) -> Vec<String> {
    names.iter().take(2 * MAX_PARTNERS).map(|name| sanitize(name)).collect()
}

fn question(LoanChallenge { leader: (generation, term), at_ms }: LoanChallenge) -> v1::Question {
    v1::Question { life: generation.0, term, at_ms }
}

fn read_question(v1::Question { life, term, at_ms }: v1::Question) -> LoanChallenge {
    LoanChallenge { leader: (Token(life), term), at_ms }
}

fn stamp(GuestVersion { attempts, stage, checkpoint_ms }: GuestVersion) -> v1::Stamp {
    v1::Stamp { attempts, stage: stage as i32, checkpoint_ms }
}

fn read_stamp(v1::Stamp { attempts, stage, checkpoint_ms }: v1::Stamp) -> Result<GuestVersion, Status> {
    Ok(GuestVersion { attempts, stage: numbered(&STAGES, stage, "stamp.stage is not known")?, checkpoint_ms })
}

fn read_exit(exit: v1::Exit) -> Exit {
    Exit { code: exit.code, signal: u8::try_from(exit.signal).unwrap_or(u8::MAX) }
}

pub(super) fn ledger(ledger: Ledger, answers: Option<LoanChallenge>) -> v1::Ledger {
    let open = |LedgerEntry { loan, to_generation, wish, seen }| v1::OpenLoan {
        loan: loan.0,
        to_life: to_generation.0,
        wish: wish as i32,
        seen: seen.map(stamp),
    };
    v1::Ledger {
        life: ledger.generation.0,
        upto: ledger.upto.0,
        partners: ledger.partners,
        is_asking: ledger.is_asking,
        lease_ms: ledger.lease_ms,
        loans: ledger.loans.into_iter().map(open).collect(),
        offers: ledger.offers.into_iter().map(offer).collect(),
        answers: answers.map(question),
    }
}

/// `pins_images` is as for [`spec::submit`].
pub(super) fn read_ledger(ledger: v1::Ledger, pins_images: bool) -> Result<(Ledger, Option<LoanChallenge>), Status> {
    // A restored home may take up more loans than it would make.
    if ledger.loans.len() > 8 * MAX_LOANS
        || ledger.offers.len() > MAX_OFFERS
        || !ledger.loans.is_sorted_by_key(|it| it.loan)
    {
        return Err(wrong("ledger: it has too many loans or offers, or they are not in order"));
    }
    let open = |open: v1::OpenLoan| {
        let wish = numbered(&WISHES, open.wish, "ledger: unknown desired state")?;
        let seen = open.seen.map(read_stamp).transpose()?;
        Ok(LedgerEntry { loan: Token(open.loan), to_generation: Token(open.to_life), wish, seen })
    };
    let read = Ledger {
        generation: Token(ledger.life),
        upto: Token(ledger.upto),
        partners: names(&ledger.partners),
        is_asking: ledger.is_asking,
        lease_ms: ledger.lease_ms,
        loans: ledger.loans.into_iter().map(open).collect::<Result<_, Status>>()?,
        offers: ledger.offers.into_iter().map(|offer| read_offer(offer, pins_images)).collect::<Result<_, _>>()?,
    };
    Ok((read, ledger.answers.map(read_question)))
}

fn offer(Offer { origin, to_generation, within_ms, submit, checkpoint, declined: _ }: Offer) -> v1::Offer {
    let (array, array_index, item) = origin.task.unwrap_or_default();
    v1::Offer {
        loan: origin.loan.0,
        to_life: to_generation.0,
        job_id: origin.job.0,
        attempts: origin.attempts_before,
        job: Some(spec::whole(submit)),
        within_ms,
        return_after_ms: origin.return_after_ms,
        checkpoint: checkpoint.map(|(path, step)| v1::Checkpoint { path, step, ..Default::default() }),
        array_job_id: array.0,
        array_index,
        item,
    }
}

/// Marks an invalid job as declined, so that it does not fail the rest of the ledger.
fn read_offer(offer: v1::Offer, pins_images: bool) -> Result<Offer, Status> {
    let (submit, declined) = match spec::submit(offer.job.unwrap_or_default(), pins_images) {
        Ok(submit) if !offer.item.contains('\0') => (submit, None),
        refused => {
            let why = refused.err().map_or_else(|| "its item has a NUL byte".to_owned(), |no| sanitize(no.message()));
            (spec::submit(super::partner_service::stand_in(v1::JobSpec::default()), pins_images)?, Some(why))
        }
    };
    let origin = Origin {
        job: JobId(offer.job_id),
        loan: Token(offer.loan),
        attempts_before: offer.attempts,
        task: (offer.array_job_id != 0).then_some((JobId(offer.array_job_id), offer.array_index, offer.item)),
        return_after_ms: offer.return_after_ms.min(u64::MAX / 4),
        ..Origin::default()
    };
    let checkpoint = offer.checkpoint.map(|checkpoint| (sanitize(&checkpoint.path), checkpoint.step));
    Ok(Offer { origin, to_generation: Token(offer.to_life), within_ms: offer.within_ms, submit, checkpoint, declined })
}

pub(super) fn statement(statement: Statement, asks: LoanChallenge) -> v1::Statement {
    let holdings = |holdings: Holdings| v1::Holdings {
        guests: holdings.guests.into_iter().map(|(loan, job)| (loan.0, job.0)).collect(),
        partners: holdings.partners,
    };
    v1::Statement {
        life: statement.generation.0,
        to_life: statement.to_generation.0,
        now_ms: statement.now_ms,
        news: statement.news.into_iter().map(news).collect(),
        holdings: statement.holdings.map(holdings),
        question: Some(question(asks)),
    }
}

pub(super) fn read_statement(statement: v1::Statement) -> Result<(Statement, Option<LoanChallenge>), Status> {
    let holdings = |holdings: v1::Holdings| {
        let mut guests: Vec<_> = holdings.guests.into_iter().map(|(loan, job)| (Token(loan), JobId(job))).collect();
        guests.sort_unstable();
        Holdings { guests, has_more: false, partners: names(&holdings.partners) }
    };
    let read = Statement {
        generation: Token(statement.life),
        to_generation: Token(statement.to_life),
        now_ms: statement.now_ms,
        news: statement.news.into_iter().map(read_news).collect::<Result<_, _>>()?,
        holdings: statement.holdings.map(holdings),
    };
    Ok((read, statement.question.map(read_question)))
}

fn news(news: GuestStatus) -> v1::GuestNews {
    let end = |end: End| v1::GuestEnd {
        outcome: end.outcome.map(enum_names::outcome).unwrap_or_default().to_owned(),
        is_by_attempt: end.is_by_attempt,
        exit: end.exit.map(view::exit_view),
        cause: end.cause.map(EndCause::name).unwrap_or_default().to_owned(),
        at_ms: end.at_ms,
        why: end.why,
    };
    let checkpoint = |(path, step, attempt)| v1::Checkpoint { path, attempt, step, clock_ms: 0 };
    v1::GuestNews {
        loan: news.loan.0,
        job_id: news.home_job.0,
        guest_id: news.guest.0,
        stamp: Some(stamp(news.stamp)),
        attempts: news.tried.into_iter().map(tried).collect(),
        retries: news.retries.into(),
        gpu_ms: news.gpu_ms,
        checkpoint: news.checkpoint.map(checkpoint),
        end: news.end.map(end),
    }
}

fn read_news(news: v1::GuestNews) -> Result<GuestStatus, Status> {
    let end = |end: v1::GuestEnd| {
        let outcome = TaskOutcome::ALL.into_iter().find(|outcome| enum_names::outcome(*outcome) == end.outcome);
        if outcome.is_none() && !end.outcome.is_empty() {
            return Err(wrong("statement: an outcome is not known"));
        }
        let cause = [EndCause::Deadline, EndCause::OutOfMemory].into_iter().find(|cause| cause.name() == end.cause);
        let (is_by_attempt, exit) = (end.is_by_attempt, end.exit.map(read_exit));
        Ok(End { outcome, is_by_attempt, exit, cause, at_ms: end.at_ms, why: sanitize(&end.why) })
    };
    Ok(GuestStatus {
        loan: Token(news.loan),
        home_job: JobId(news.job_id),
        guest: JobId(news.guest_id),
        stamp: read_stamp(news.stamp.unwrap_or_default())?,
        tried: news.attempts.into_iter().map(read_tried).collect(),
        retries: u16::try_from(news.retries).unwrap_or(u16::MAX),
        gpu_ms: news.gpu_ms,
        checkpoint: news.checkpoint.map(|it| (sanitize(&it.path), it.step, it.attempt)),
        end: news.end.map(end).transpose()?,
    })
}

fn tried(tried: RemoteAttempt) -> v1::GuestAttempt {
    let (nodes, gpus): (Vec<String>, Vec<Vec<u8>>) = tried.nodes.into_iter().unzip();
    let Consumption { peak_mib, cpu_ms, starved, gpus: used, oom_killed, .. } = tried.consumed;
    let mut attempt = v1::Attempt {
        attempt: tried.attempt,
        token: tried.lease.0,
        verdict: tried.verdict.map(VerdictKind::name).unwrap_or_default().to_owned(),
        exit: tried.exit.map(view::exit_view),
        has_exit: tried.exit.is_some(),
        nodes,
        granted_clock_ms: tried.granted_ms,
        started_clock_ms: tried.started_ms.unwrap_or_default(),
        ended_clock_ms: tried.ended_ms,
        text: tried.text,
        gpu_milli: tried.gpu_milli,
        peak_mem_mib: peak_mib,
        cpu_ms,
        cause: starved.map(|_| EndCause::OutOfMemory.name()).unwrap_or_default().to_owned(),
        gpu_busy_pct: used.busy_pct(),
        peak_gpu_mem_mib: used.peak_mib,
        oom_killed_rank: oom_killed.or(starved),
        ..Default::default()
    };
    if let Some(cause) = tried.recorded_cause {
        causes::set_verdict_cause(&mut attempt, cause);
    }
    let slots = |slots: Vec<u8>| v1::DeviceNumbers { numbers: slots.into_iter().map(u32::from).collect() };
    v1::GuestAttempt { attempt: Some(attempt), gpus: gpus.into_iter().map(slots).collect() }
}

fn read_tried(v1::GuestAttempt { attempt, gpus }: v1::GuestAttempt) -> RemoteAttempt {
    let attempt = attempt.unwrap_or_default();
    let slots = gpus.into_iter().map(|gpus| gpus.numbers.into_iter().filter_map(|it| it.try_into().ok()).collect());
    let (looks, busy_sum) = attempt.gpu_busy_pct.map_or((0, 0), |busy| (1, busy.into()));
    let consumed = Consumption {
        parts: Vec::new(),
        peak_mib: attempt.peak_mem_mib,
        cpu_ms: attempt.cpu_ms,
        stalled: false,
        starved: attempt.oom_killed_rank.filter(|_| !attempt.cause.is_empty()),
        gpus: GpuUse { looks, busy_sum, peak_mib: attempt.peak_gpu_mem_mib },
        oom_killed: attempt.oom_killed_rank,
        gpu_overrun_mib: 0,
        evidence: None,
        run_ms: 0,
        left_files: false,
        system_cpu_ms: 0,
    };
    // An unknown verdict from a later release still ends the attempt.
    let verdict = VERDICTS.into_iter().find(|kind| kind.name() == attempt.verdict).unwrap_or(VerdictKind::Lost);
    RemoteAttempt {
        attempt: attempt.attempt,
        lease: Token(attempt.token),
        nodes: attempt
            .nodes
            .iter()
            .map(|name| sanitize(name))
            .zip(slots.chain(std::iter::repeat(Vec::new())))
            .collect(),
        granted_ms: attempt.granted_clock_ms,
        started_ms: Some(attempt.started_clock_ms).filter(|ms| *ms != 0),
        ended_ms: attempt.ended_clock_ms,
        verdict: (!attempt.verdict.is_empty()).then_some(verdict),
        exit: attempt.exit.map(read_exit),
        text: sanitize(&attempt.text),
        gpu_milli: attempt.gpu_milli,
        recorded_cause: causes::read_verdict_cause(&attempt),
        consumed,
    }
}
