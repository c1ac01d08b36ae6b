use scheduling::plan::plan;
use statemachine::spec::Shape;

use super::*;
use crate::leader::world::{World, gpus, job, new_node};

const MS: Duration = Duration::from_millis(1);
const MINUTE: Duration = Duration::from_secs(60);

fn complete(steps: u64) -> Plan {
    Plan { steps, ..Plan::default() }
}

fn unfinished(steps: u64) -> Plan {
    Plan { steps, unfinished: true, reached: Some(Position::default()), ..Plan::default() }
}

/// Ends a cycle at `now` with `accepted` placements. A step takes 250 ns.
fn end(cycles: &mut Cycles, plan: &Plan, accepted: usize, now: Duration) -> bool {
    cycles.planned(plan, Arc::default(), Cost::from_plan(plan, took(plan)), now);
    cycles.applied(accepted)
}

fn took(plan: &Plan) -> Duration {
    Duration::from_nanos(250 * plan.steps)
}

#[derive(Debug, Default)]
struct Observed {
    /// CPU use, as a fraction of one core.
    load: f64,
    /// Cycles that came to the end of the queue.
    complete: u32,
    longest_pause: Duration,
}

/// A minute in which changes never stop.
fn under_load(front: &Plan, whole: &Plan) -> Observed {
    let (mut cycles, mut now, mut seen) = (Cycles::new(MAX_FRONT_JOBS), Duration::ZERO, Observed::default());
    while now < MINUTE {
        let pause = cycles.pause(now);
        now += pause;
        cycles.wake(now);
        let plan = if cycles.limits().passed == MAX_FRONT_JOBS { front } else { whole };
        now += took(plan);
        end(&mut cycles, plan, 1, now);
        seen.load += took(plan).div_duration_f64(MINUTE);
        seen.complete += u32::from(!plan.unfinished);
        seen.longest_pause = seen.longest_pause.max(pause);
    }
    seen
}

#[test]
fn the_front_of_a_long_queue_is_planned_between_full_cycles() {
    let seen = under_load(&unfinished(2_000), &complete(400_000));
    assert!(seen.longest_pause < 5 * MS, "{seen:?}");
    assert!((145..=151).contains(&seen.complete), "one of 100 ms in each 400 ms: {seen:?}");
}

#[test]
fn the_planner_takes_at_most_half_a_core() {
    for whole in [100, MAX_QUICK_STEPS, MAX_QUICK_STEPS + 1, 40_000, 400_000] {
        // Few jobs on many nodes: the front is the whole queue.
        let fronts = [1, whole / 100, whole / 2, whole].map(unfinished).into_iter().chain([complete(whole)]);
        for front in fronts {
            let seen = under_load(&front, &complete(whole));
            assert!(seen.load < 0.51 && seen.complete > 0, "{} steps of {whole}: {seen:?}", front.steps);
        }
    }
}

#[test]
fn a_full_planning_cycle_follows_a_partial_one_even_without_a_state_change() {
    let mut cycles = Cycles::new(MAX_FRONT_JOBS);
    assert!(end(&mut cycles, &complete(400_000), 0, 100 * MS));
    cycles.wake(150 * MS);
    assert!(end(&mut cycles, &unfinished(2_000), 0, 151 * MS), "it waits, though it has not seen all jobs");
    assert_eq!((cycles.idle(151 * MS), cycles.idle(500 * MS)), (249 * MS, Duration::ZERO));
    cycles.wake(400 * MS);
    assert_eq!((cycles.limits(), cycles.idle(400 * MS)), (Limits::for_leader(), IDLE_INTERVAL));
    assert!(!cycles.is_quick());
    assert!(!end(&mut cycles, &complete(100), 1, 401 * MS) && cycles.is_quick());
}

#[test]
fn an_unfinished_planning_cycle_resumes_unless_it_stopped_early_to_place_jobs() {
    let most = Limits::for_leader().steps;
    for (steps, accepted, goes_on) in [(most, 0, true), (most, 5, true), (most / 2, 0, true), (most / 2, 5, false)] {
        let mut cycles = Cycles::new(MAX_FRONT_JOBS);
        assert!(!end(&mut cycles, &unfinished(steps), accepted, Duration::ZERO));
        assert_eq!(cycles.limits().after, None, "the front comes first");
        end(&mut cycles, &unfinished(2_000), 1, MS);
        cycles.wake(MINUTE);
        assert_eq!(cycles.limits().after.is_some(), goes_on, "{steps} steps, {accepted} placements");
        end(&mut cycles, &complete(100), 0, MINUTE);
        assert_eq!(cycles.limits().after, None);
    }
}

#[test]
fn planning_only_the_queue_front_keeps_the_last_full_cycles_carryover() {
    let (mut cycles, carryover) = (Cycles::new(MAX_FRONT_JOBS), Arc::<Carryover>::default());
    let whole = complete(400_000);
    cycles.planned(&whole, carryover.clone(), Cost::from_plan(&whole, took(&whole)), Duration::ZERO);
    end(&mut cycles, &unfinished(2_000), 0, MS);
    assert!(Arc::ptr_eq(&cycles.limits().carryover, &carryover));
    cycles.queue_is_empty();
    assert!(!Arc::ptr_eq(&cycles.carryover(), &carryover));
}

#[test]
fn a_new_leader_takes_over_again_once_if_a_node_of_a_planned_start_has_not_reported() {
    let mut world = World::new();
    let nodes = [("n1", 1), ("n2", 2)].map(|(name, seed)| world.register(new_node(name, seed, 2)).0);
    world.submit(job(Shape { nodes: 2, ..gpus(2) }));
    let (state, timeout) = (&world.state, Duration::from_millis(HEARTBEAT_TIMEOUT_MS));
    // The nodes that are unusable before the timeout, and after it.
    let (one, none) = (&nodes[..1], &nodes[..0]);
    for (early, late, is_due) in [(one, one, true), (none, none, false), (one, none, false), (none, one, false)] {
        let mut cycles = Cycles::new(MAX_FRONT_JOBS);
        cycles.take_over(PreviousPlan::reconstruct(state, &mut Cache::default(), &BTreeSet::new()));
        let answers = [(early, timeout - MS), (late, timeout), (late, timeout)].map(|(unusable, at)| {
            let made = plan(state, &mut Cache::default(), &cycles.limits(), &unusable.iter().copied().collect());
            cycles.planned(&made, made.carryover(state), Cost::from_plan(&made, MS), at);
            cycles.must_take_over_again(at)
        });
        assert_eq!(answers, [false, is_due, false]);
    }
}
