//! Feeds GPU utilization to the [`IdleMonitor`], and proposes its decisions.

use std::sync::Arc;
use std::time::{Duration, Instant};

use scheduling::Limits;
use scheduling::idle::IdleMonitor;
use statemachine::command::Preempt;
use statemachine::{Cmd, Command, Outcome, State};

use super::LeaderContext;
use super::mail::{self, Mailer};
use super::timer::ACTOR;

const INTERVAL: Duration = Duration::from_secs(2);
/// Slow rounds stretch the interval, to use about a tenth of a core, but not beyond the agents' sampling interval.
const PAUSE_FACTOR: u32 = 10;
const MAX_INTERVAL: Duration = Duration::from_secs(10);
/// The search for a job that could use idle GPUs plans the whole queue, and can find none for days.
const SEARCH_BACKOFF_FACTOR: u32 = 50;
const MAX_SEARCH_BACKOFF: Duration = Duration::from_secs(30);

#[derive(Default)]
struct Reclaimer {
    monitor: IdleMonitor,
    next_search: Option<Instant>,
}

pub(super) async fn run(context: Arc<LeaderContext>, mailer: Option<Mailer>) {
    let (mut reclaimer, mut pause) = (Reclaimer::default(), INTERVAL);
    loop {
        tokio::time::sleep(pause).await;
        let state = context.replica.state_now(Some(&context.leadership));
        let (shared, sampled, began) = (context.clone(), state.clone(), Instant::now());
        let round = tokio::task::spawn_blocking(move || (decide(&shared, &sampled, &mut reclaimer), reclaimer));
        let commands;
        // After a panic, all windows restart.
        (commands, reclaimer) = round.await.unwrap_or_default();
        pause = (began.elapsed() * PAUSE_FACTOR).clamp(INTERVAL, MAX_INTERVAL);
        for command in commands {
            let cmd = Cmd { request: None, actor: ACTOR.to_owned(), body: command.clone() };
            match context.replica.propose_in(cmd, context.leadership.term).await {
                Ok((Outcome::Done(_), _)) => announce(&context, mailer.as_ref(), &state, &command),
                Ok((outcome, _)) => tracing::debug!(?outcome, "an idle reclaim was rejected"),
                Err(error) => tracing::debug!(%error, "an idle decision was not committed"),
            }
        }
    }
}

fn decide(context: &LeaderContext, state: &State, Reclaimer { monitor, next_search }: &mut Reclaimer) -> Vec<Command> {
    let loads = context.loads.readings(&context.silent_nodes(state));
    let warnings = monitor.observe(state, |node, slot| loads.get(node, slot.into())?.busy_pct);
    let began = Instant::now();
    if next_search.is_some_and(|due| began < due) {
        return warnings;
    }
    let limits = Limits { carryover: context.planner_carryover().unwrap_or_default(), ..Limits::for_leader() };
    let unusable = context.unusable(state);
    let reclaim = monitor.reclaim(state, &limits, &unusable).map(Command::ReclaimIdle);
    let notes = monitor.dry_run(state, &limits, &unusable).map(|preempt| audit_notes(state, &preempt));
    let backoff = (began.elapsed() * SEARCH_BACKOFF_FACTOR).min(MAX_SEARCH_BACKOFF);
    *next_search = (reclaim.is_none() && notes.is_none()).then_some(began + backoff);
    reclaim.into_iter().chain(warnings).chain(notes.unwrap_or_default()).collect()
}

fn audit_notes(state: &State, preempt: &Preempt) -> Vec<Command> {
    let jobs = preempt.victims.iter().filter_map(|token| Some(state.leases.get(token)?.value.task.job));
    let change = format!("idle, and would be preempted for job {} (dry run)", preempt.task.job);
    jobs.map(|job| Command::Note { subject: format!("job {job}"), change: change.clone() }).collect()
}

/// Sends the notices of an applied command. `before` is the state on which it was decided.
fn announce(context: &LeaderContext, mailer: Option<&Mailer>, before: &State, command: &Command) {
    let send = |job, detail: &str| {
        tracing::info!(%job, "idle: {detail}");
        context.notify(job, super::notices::NoticeKind::Idle, detail);
        if let Some(mailer) = mailer {
            mail::send_idle_notice(mailer, before, job, detail);
        }
    };
    match command {
        Command::WarnIdle { tokens, is_idle: true } => {
            let state = context.replica.state();
            for lease in tokens.iter().filter_map(|token| state.leases.get(token)) {
                if let Some(notice) = lease.value.idle_notice() {
                    send(lease.value.task.job, &notice);
                }
            }
        }
        Command::ReclaimIdle(preempt) => {
            for lease in preempt.victims.iter().filter_map(|token| before.leases.get(token)) {
                send(
                    lease.value.task.job,
                    &format!("it was preempted for job {}, and does not restart by itself", preempt.task.job),
                );
            }
        }
        _ => {}
    }
}
