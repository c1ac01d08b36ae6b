//! A linearizability checker: Wing and Gong's search with Lowe's memoization. It takes timed calls and a sequential
//! model, and knows nothing of Ares.

use std::collections::{BTreeSet, HashSet};
use std::hash::Hash;

/// The sequential object.
pub trait Model {
    type State: Clone + Default + Eq + Hash;
    type Call;

    /// The state after the call, or `None` if the model does not allow the recorded response.
    fn step(state: &Self::State, call: &Self::Call) -> Option<Self::State>;
}

/// One call on one object.
#[derive(Clone, Debug)]
pub struct Timed<C> {
    pub call: C,
    /// The invocation time, in any monotonic unit.
    pub from: u64,
    /// The completion time; `None` if the outcome is unknown.
    pub to: Option<u64>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    Found,
    /// No linearization exists. Holds the length of the longest partial one.
    None {
        explained: usize,
    },
    /// The search exceeded its budget, so there is no verdict.
    GivenUp,
}

/// The search budget. Each state takes about 100 bytes.
const MAX_SEARCH_STATES: usize = 2_000_000;

/// Searches for a linearization: an order of the calls that satisfies the model and respects real-time precedence.
pub fn order<M: Model>(calls: &[Timed<M::Call>]) -> Order {
    let (mut answered, mut unknown): (Vec<_>, Vec<_>) = calls.iter().partition(|call| call.to.is_some());
    answered.sort_by_key(|call| call.from);
    unknown.sort_by_key(|call| call.from);
    Search::<M> { answered, unknown, tried: HashSet::new(), explained: 0 }.run()
}

/// Calls are sorted by invocation time, so each step examines only a few neighbours, even in a long history.
struct Search<'a, M: Model> {
    answered: Vec<&'a Timed<M::Call>>,
    unknown: Vec<&'a Timed<M::Call>>,
    tried: HashSet<(LinearizedSet, M::State)>,
    explained: usize,
}

/// Which calls have taken effect.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
struct LinearizedSet {
    /// The first completed call that has not been linearized.
    first: usize,
    /// The linearized calls after `first`.
    beyond: BTreeSet<usize>,
    unknown: BTreeSet<usize>,
}

impl LinearizedSet {
    fn has(&self, at: usize) -> bool {
        at < self.first || self.beyond.contains(&at)
    }

    fn with(mut self, at: usize) -> Self {
        self.beyond.insert(at);
        while self.beyond.remove(&self.first) {
            self.first += 1;
        }
        self
    }
}

/// A choice point: the linearized calls, the resulting state, and the next call to try. Calls with an unknown outcome
/// are tried after all completed ones.
struct SearchFrame<S> {
    done: LinearizedSet,
    state: S,
    next: usize,
}

impl<M: Model> Search<'_, M> {
    fn run(&mut self) -> Order {
        let answered = self.answered.len();
        let mut path = vec![SearchFrame { done: LinearizedSet::default(), state: M::State::default(), next: 0 }];
        while let Some(place) = path.last_mut() {
            // The next call must have begun before any remaining call ended.
            let Some(end) = self.first_end(&place.done) else { return Order::Found };
            if place.next < answered && self.answered[place.next].from > end {
                place.next = answered;
            }
            let at = place.next;
            let known = at < answered;
            let call = if known { self.answered.get(at) } else { self.unknown.get(at - answered) };
            let Some(call) = call.filter(|call| call.from <= end) else {
                path.pop();
                continue;
            };
            place.next += 1;
            if if known { place.done.has(at) } else { place.done.unknown.contains(&(at - answered)) } {
                continue;
            }
            let Some(state) = M::step(&place.state, &call.call) else { continue };
            let mut done = place.done.clone();
            if known {
                done = done.with(at);
            } else {
                done.unknown.insert(at - answered);
            }
            if self.tried.insert((done.clone(), state.clone())) {
                if self.tried.len() > MAX_SEARCH_STATES {
                    return Order::GivenUp;
                }
                path.push(SearchFrame { next: done.first, done, state });
                self.explained = self.explained.max(path.len() - 1);
            }
        }
        Order::None { explained: self.explained }
    }

    /// The earliest end among the completed calls not yet linearized; `None` if there are none.
    fn first_end(&self, done: &LinearizedSet) -> Option<u64> {
        let mut first = None;
        for at in done.first..self.answered.len() {
            if first.is_some_and(|end| self.answered[at].from > end) {
                break;
            }
            if !done.has(at) {
                first = self.answered[at].to.into_iter().chain(first).min();
            }
        }
        first
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    /// A register that holds a number.
    struct Register;

    #[derive(Clone, Debug)]
    enum Call {
        Write(u64),
        Read(u64),
    }

    impl Model for Register {
        type State = u64;
        type Call = Call;

        fn step(state: &u64, call: &Call) -> Option<u64> {
            match call {
                Call::Write(value) => Some(*value),
                Call::Read(value) => (value == state).then_some(*state),
            }
        }
    }

    fn timed(call: Call, from: u64, to: impl Into<Option<u64>>) -> Timed<Call> {
        Timed { call, from, to: to.into() }
    }

    #[test]
    fn a_read_may_miss_a_concurrent_write_but_not_a_completed_one() {
        let write = timed(Call::Write(1), 10, 20);
        for (seen, from, to, right) in
            [(0, 12, 18, true), (1, 12, 18, true), (0, 21, 22, false), (1, 0, 9, false), (0, 0, 9, true)]
        {
            let found = order::<Register>(&[write.clone(), timed(Call::Read(seen), from, to)]);
            assert_eq!(found == Order::Found, right, "{seen} from {from} to {to}");
        }
    }

    #[test]
    fn an_indeterminate_write_may_apply_late_or_never_but_is_not_undone() {
        let write = timed(Call::Write(1), 10, None);
        let read = |seen, from| timed(Call::Read(seen), from, from + 1);
        assert_eq!(order::<Register>(&[write.clone(), read(0, 20), read(1, 30)]), Order::Found);
        assert_eq!(order::<Register>(&[write.clone(), read(0, 20)]), Order::Found);
        assert_eq!(order::<Register>(&[write, read(1, 20), read(0, 30)]), Order::None { explained: 2 });
    }

    /// A random history of reads and writes on a correct register.
    fn good(seed: u64, calls: usize) -> Vec<Timed<Call>> {
        let mut rng = StdRng::seed_from_u64(seed);
        let (mut value, mut history) = (0, Vec::new());
        for at in 1..=calls as u64 {
            // Each takes effect at 100 * at; calls overlap their neighbours'.
            let (before, after) = (rng.random_range(0..250), rng.random_range(1..250));
            let (from, to) = ((100 * at).saturating_sub(before), 100 * at + after);
            let unknown = rng.random_range(0..50) == 0;
            if rng.random_bool(0.4) {
                value = at;
                history.push(timed(Call::Write(at), from, (!unknown).then_some(to)));
            } else {
                history.push(timed(Call::Read(value), from, to));
            }
        }
        history
    }

    #[test]
    fn one_wrong_read_makes_a_valid_history_non_linearizable() {
        for seed in 0..20 {
            assert_eq!(order::<Register>(&good(seed, 300)), Order::Found, "seed {seed}");
            let mut history = good(seed, 40);
            let last = history.iter_mut().rev().find_map(|timed| match &mut timed.call {
                Call::Read(seen) => Some(seen),
                Call::Write(_) => None,
            });
            // A number that no client wrote.
            *last.expect("there are reads") = 7_777;
            assert!(matches!(order::<Register>(&history), Order::None { .. }), "seed {seed}");
        }
    }

    #[test]
    fn a_stale_read_is_detected() {
        let mut history: Vec<_> = (1..40)
            .flat_map(|at| {
                [timed(Call::Write(at), 10 * at, 10 * at + 3), timed(Call::Read(at), 10 * at + 4, 10 * at + 8)]
            })
            .collect();
        assert_eq!(order::<Register>(&history), Order::Found);
        history[51].call = Call::Read(25);
        assert!(matches!(order::<Register>(&history), Order::None { .. }));
    }
}
