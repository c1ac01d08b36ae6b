//! Finds, for each level check, the shortest logs whose state depends on it: one at the check's level, and one
//! below it. `record.py` replaces the checks by calls of [`is_at_least`].

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::rc::Rc;

use statemachine::storage::codec::{self, EncodedCmd};
use statemachine::{Cmd, Entry, LEVEL, State};

use super::step::{Step, short_digest};

/// The logs are kept in the repository, and the gate replays them.
const MAX_LOG_BYTES: usize = 1_000_000;

/// A level check by its file and line, and one of its two results.
type Branch = (&'static str, bool);

thread_local! {
    static TAKEN: RefCell<BTreeSet<Branch>> = const { RefCell::new(BTreeSet::new()) };
    static REVERSED: Cell<Option<Branch>> = const { Cell::new(None) };
}

pub fn is_at_least(level: u16, needed: u16, check: &'static str) -> bool {
    let result = level >= needed;
    if let Some(reversed) = REVERSED.get() {
        return if reversed == (check, result) { !result } else { result };
    }
    if level <= needed {
        TAKEN.with_borrow_mut(|taken| taken.insert((check, result)));
    }
    result
}

/// A log, by its last step. Logs share their beginnings.
struct Log {
    earlier: Option<Rc<Log>>,
    step: Step,
    bytes: usize,
}

/// The steps that follow each state of the trace, by its digest, and the digests that they lead to.
type Tree = BTreeMap<u128, Vec<(Step, u128)>>;

/// Stands for a state that no step follows.
const END: u128 = u128::MAX;

#[derive(Default)]
struct Search {
    /// The shortest log that takes each branch.
    reaching: BTreeMap<Branch, Rc<Log>>,
    /// The shortest log whose digest depends on it.
    deciding: BTreeMap<Branch, Rc<Log>>,
}

/// Prints the logs that it finds in a trace, after one line for each branch that was reached.
pub fn print_logs(trace: &str) {
    // Changing a log's level makes some of its commands senseless.
    std::panic::set_hook(Box::new(|_| {}));
    let tree = parse_trace(trace);
    let mut search = Search::default();
    search.walk(&tree, None);
    for level in 1..=LEVEL {
        search.walk(&tree, Some(level));
    }
    for branch in search.reaching.keys() {
        let found = if search.deciding.contains_key(branch) { "decides" } else { "reached" };
        println!("{found} {} {}", branch.0, branch.1);
    }
    for log in search.logs_that_no_other_continues() {
        print_with_digests(&log);
    }
}

fn parse_trace(trace: &str) -> Tree {
    let mut tree = Tree::new();
    let mut known = BTreeSet::from([0]);
    let mut latest = 0;
    for line in trace.lines() {
        let (before, rest) = line.split_once(' ').expect("a digest");
        let (after, step) = rest.split_once(' ').expect("a second digest");
        let before: u128 = before.parse().expect("a number");
        let after: u128 = after.parse().expect("a number");
        // Tests also edit their state directly. Their log then goes on without that edit.
        let parent = if known.contains(&before) { before } else { latest };
        // A refused command leads to a known state, but another level may accept it.
        let next = if known.insert(after) { after } else { END };
        tree.entry(parent).or_default().push((Step::parse(step), next));
        latest = after;
    }
    tree
}

impl Search {
    /// Replays the whole tree, either as it was traced or with all entries at one level.
    fn walk(&mut self, tree: &Tree, level: Option<u16>) {
        let mut open: Vec<(u128, State, Option<Rc<Log>>)> = vec![(0, State::default(), None)];
        while let Some((digest, before, earlier)) = open.pop() {
            for (step, next) in tree.get(&digest).into_iter().flatten() {
                let Some(step) = at_level(step, level) else { continue };
                let bytes = earlier.as_ref().map_or(0, |log| log.bytes) + step.to_line().len() / 2;
                if bytes > MAX_LOG_BYTES {
                    continue;
                }
                let log = Rc::new(Log { earlier: earlier.clone(), step, bytes });
                if let Some(after) = self.try_last_step(&before, &log) {
                    open.push((*next, after, Some(log)));
                }
            }
        }
    }

    /// Applies the log's last step, and again with each of its level checks reversed. Returns the state after it.
    fn try_last_step(&mut self, before: &State, log: &Rc<Log>) -> Option<State> {
        TAKEN.take();
        let mut after = state_after(before, &log.step)?;
        let digest = after.digest();
        for branch in TAKEN.take() {
            if is_shorter(log, self.reaching.get(&branch)) && after.check().is_ok() {
                self.reaching.insert(branch, log.clone());
            }
            if !is_shorter(log, self.deciding.get(&branch)) {
                continue;
            }
            REVERSED.set(Some(branch));
            let other_digest = state_after(before, &log.step).map(|mut state| state.digest());
            REVERSED.set(None);
            if other_digest != Some(digest) && after.check().is_ok() {
                self.deciding.insert(branch, log.clone());
            }
        }
        Some(after)
    }

    fn logs_that_no_other_continues(&self) -> Vec<Rc<Log>> {
        let mut covered = BTreeSet::new();
        let mut chosen = self.reaching.clone();
        chosen.extend(self.deciding.clone());
        let mut logs: Vec<Rc<Log>> = chosen.into_values().collect();
        logs.sort_by_key(|log| std::cmp::Reverse(log.bytes));
        logs.retain(|log| {
            let is_new = !covered.contains(&Rc::as_ptr(log));
            covered.extend(beginnings(log).map(Rc::as_ptr));
            is_new
        });
        logs
    }
}

fn is_shorter(log: &Log, known: Option<&Rc<Log>>) -> bool {
    known.is_none_or(|known| log.bytes < known.bytes)
}

/// The log and each of its beginnings, longest first.
fn beginnings(log: &Rc<Log>) -> impl Iterator<Item = &Rc<Log>> {
    std::iter::successors(Some(log), |log| log.earlier.as_ref())
}

/// The step as a leader at this level would have proposed it. `None`: no leader proposes such an entry.
fn at_level(step: &Step, level: Option<u16>) -> Option<Step> {
    let Step::Entry(bytes) = step else { return Some(step.clone()) };
    let mut entry = codec::decode_entry(bytes).ok()?;
    let level = level.unwrap_or(entry.level);
    entry.level = level;
    entry.cmds = entry.cmds.into_iter().filter_map(|cmd| fit_command(cmd, level)).collect();
    Some(Step::Entry(codec::encode_entry(&entry)))
}

/// The command, if need be without its extension fields. `None`: the level does not have it at all.
fn fit_command(cmd: Cmd, level: u16) -> Option<Cmd> {
    if EncodedCmd::new(&cmd).needs().1 <= level {
        return Some(cmd);
    }
    let mut bytes = Vec::new();
    codec::canonical(&cmd, &mut bytes);
    // The extension fields follow the others, where bincode alone does not look for them.
    let (plain, _) = bincode::serde::decode_from_slice(&bytes, bincode::config::standard()).expect("it decodes again");
    if EncodedCmd::new(&plain).needs().1 <= level { Some(plain) } else { None }
}

fn state_after(before: &State, step: &Step) -> Option<State> {
    let mut state = before.clone();
    catch_unwind(AssertUnwindSafe(|| step.apply_to(&mut state))).ok()?;
    Some(state)
}

/// Each log ends with an entry of this release's level, so that the migration from its own level is recorded too.
fn print_with_digests(log: &Rc<Log>) {
    let mut state = State::default();
    let parts: Vec<&Rc<Log>> = beginnings(log).collect();
    for part in parts.into_iter().rev() {
        print_step(&mut state, &part.step);
    }
    let meta = &state.meta;
    let raise = Entry { level: LEVEL, clock_ms: meta.clock_ms, wall_ms: meta.wall_ms, salt: 0, cmds: Vec::new() };
    print_step(&mut state, &Step::Entry(codec::encode_entry(&raise)));
}

fn print_step(state: &mut State, step: &Step) {
    step.apply_to(state);
    println!("{} {}", short_digest(state), step.to_line());
}
