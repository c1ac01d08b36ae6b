//! The accounts of a log, compared with what its placements and attempts say.

use std::collections::BTreeMap;

use statemachine::command::*;
use statemachine::record::*;
use statemachine::*;

/// Replays the log on a new state.
pub fn compare(log: &[Entry], mut state: State) {
    let (mut milli, mut held_ms) = (BTreeMap::<Token, u64>::new(), BTreeMap::<Token, u64>::new());
    let mut counted = BTreeMap::new();
    // When each part was released while the rest of its gang kept the lease open, and its GPUs.
    let mut released = BTreeMap::<(Token, NodeId), (u64, u64)>::new();
    let mut ended_ms = BTreeMap::<Token, u64>::new();
    for entry in log {
        for (cmd, outcome) in entry.cmds.iter().zip(state.apply(entry).expect("a known level")) {
            match (&cmd.body, outcome) {
                (Command::Plan(plan), Outcome::Done(Reply::Plan(tokens))) => {
                    let count = |place: &TaskPlacement| place.parts.iter().map(held_milli).sum::<u64>();
                    milli.extend(
                        plan.places.iter().zip(tokens).filter_map(|(it, token)| Some((token.ok()?, count(it)))),
                    );
                }
                (Command::RemoveTenant { name }, Outcome::Done(_)) => drop(counted.remove(name)),
                _ => {}
            }
        }
        let attempts = state.tasks.iter().flat_map(|(_, task)| &task.value.attempts);
        for row in attempts {
            held_ms.insert(row.token, row.ended_ms - row.granted_ms);
            ended_ms.insert(row.token, row.ended_ms);
        }
        for (token, lease) in state.leases.iter().filter(|_| state.meta.level >= 4) {
            for part in lease.value.parts.iter().filter(|part| part.state == PartState::Released) {
                released.entry((*token, part.node)).or_insert((state.meta.clock_ms, part.gpu_order.len() as u64));
            }
        }
        for (tenant, totals) in state.totals_at(state.meta.real_ms()) {
            let now = counters(&totals);
            let before = counted.insert(tenant, now).unwrap_or_default();
            assert!(before.iter().zip(now).all(|(before, now)| *before <= now), "{before:?} fell to {now:?}");
        }
    }
    let booked_ms: u64 = state.spent.iter().map(|(_, spent)| spent.held_ms).sum();
    let exact_ms: u64 = held_ms.iter().map(|(token, ms)| ms * milli[token] / 1_000).sum();
    let unheld = released
        .iter()
        .filter_map(|((token, _), (at_ms, gpus))| Some(ended_ms.get(token)?.saturating_sub(*at_ms) * gpus));
    let exact_ms = exact_ms - unheld.sum::<u64>();
    // A share's time is rounded down once for each day.
    let shares = held_ms.iter().filter(|(token, _)| !milli[*token].is_multiple_of(1_000));
    let rounding_ms: u64 = shares.map(|(_, ms)| ms.div_ceil(super::DAY_MS)).sum();
    assert!((booked_ms..=booked_ms + rounding_ms).contains(&exact_ms), "{booked_ms} booked, {exact_ms} held");
}

fn held_milli(part: &PlacementPart) -> u64 {
    part.gpu_order.len() as u64 * u64::from(GpuShare::milli_or_full(part.share))
}

fn counters(totals: &Totals) -> [u64; 5] {
    let held_ms = totals.gpus.values().map(|spent| spent.held_ms).sum();
    let [ended, started] = [&totals.ended[..], &totals.waits.started[..]].map(|counts| counts.iter().sum());
    [totals.submitted, ended, started, totals.attempts.values().sum(), held_ms]
}
