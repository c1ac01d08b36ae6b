//! Which replica to ask next, and when: the client's retry logic as a pure step, without clock or socket.
//!
//! A call repeats the *same* request (and request ID) until it is answered or its deadline passes. The client follows a
//! NOT_LEADER hint at once; without a hint or a response, it cycles through the replicas with increasing backoff. It
//! tries each replica at most once between waits, because followers keep naming a dead leader and clients would
//! otherwise spin. No attempt may use the whole deadline, so that a frozen or unreachable replica leaves time for the
//! next. Unresponsive replicas are tried last.

/// What happened to the last attempt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The call begins, or a wait has ended.
    Ready,
    /// The replica does not lead. It names the leader, if it knows one.
    NotLeader(Option<String>),
    /// The request did not reach a replica, or the replica is stopping.
    Unreachable,
    /// The request was sent but not answered: it may have taken effect.
    Lost,
    /// The replica belongs to another cluster and is not tried again.
    Stranger,
    /// The replica does not know the caller. Another one may: that on the caller's machine, or one that has applied a new
    /// token.
    Unknown,
    /// The replica takes no calls from this client, or is none of its cluster. Another one may take them: that on the
    /// client's machine, or one that the cluster still has.
    Barred,
    /// The replica is over a limit and says when to retry.
    Busy { retry_ms: u64 },
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Ask this address, and wait this long for its answer.
    Call { addr: String, timeout_ms: u64 },
    /// Wait, then step with [`Event::Ready`].
    Wait { ms: u64 },
    /// The deadline has passed, or too little time is left for another attempt.
    GiveUp,
}

/// First wait after a round without an answer, in ms; it doubles up to the maximum.
const INITIAL_BACKOFF_MS: u64 = 10;
const MAX_BACKOFF_MS: u64 = 80;

/// A call that has failed for this long may be one that retries for days: it waits longer between rounds.
const LONG_CALL_THRESHOLD_MS: u64 = 15_000;
const LONG_CALL_BACKOFF_MS: u64 = 1_000;

/// An attempt gets half of the time that is left, but at least this much if that is left.
const MIN_ATTEMPT_TIMEOUT_MS: u64 = 250;
/// During the first part of a call its rounds leave out silent replicas, unless all are silent: the others may be
/// electing.
const SKIP_SILENT_PERIOD_MS: u64 = 1_000;

/// With less time left only the first attempt is made: a further one without an answer would turn a definite refusal
/// into an unknown outcome.
const MIN_RETRY_BUDGET_MS: u64 = 100;

/// One call's path through the replicas.
#[derive(Clone, Debug)]
pub struct Retry {
    /// Replicas that were silent at the start come last.
    servers: Vec<String>,
    silent: Vec<String>,
    start: usize,
    at: usize,
    target: Option<String>,
    /// Replicas tried since the last wait.
    tried: Vec<String>,
    /// `None`: all.
    awaited: Option<Vec<String>>,
    wait_ms: u64,
    has_tried: bool,
    deadline_ms: u64,
    try_timeout_ms: u64,
    /// See [`Retry::doubling_to`].
    longest_try_ms: u64,
    /// When the last attempt has used up its time.
    try_ends_ms: u64,
}

impl Retry {
    /// Begins at `first`, if the client knows a leader, else at the `start`-th server. An attempt ends after
    /// `try_timeout_ms` or half of the time that is left, the whole call at `deadline_ms` on the caller's clock.
    pub fn new(
        servers: Vec<String>,
        first: Option<String>,
        start: usize,
        deadline_ms: u64,
        try_timeout_ms: u64,
    ) -> Self {
        let at = if servers.is_empty() { 0 } else { start % servers.len() };
        Self {
            servers,
            start,
            silent: Vec::new(),
            at,
            target: first,
            tried: Vec::new(),
            awaited: None,
            wait_ms: INITIAL_BACKOFF_MS,
            has_tried: false,
            deadline_ms,
            try_timeout_ms,
            longest_try_ms: try_timeout_ms,
            try_ends_ms: 0,
        }
    }

    /// Each attempt that uses up its time doubles that of the next ones, up to this.
    pub fn doubling_to(self, longest_try_ms: u64) -> Self {
        Self { longest_try_ms: longest_try_ms.max(self.try_timeout_ms), ..self }
    }

    /// Puts replicas that did not answer lately after all others.
    pub fn after_others(mut self, silent: Vec<String>) -> Self {
        let (last, mut order): (Vec<String>, _) =
            std::mem::take(&mut self.servers).into_iter().partition(|server| silent.contains(server));
        if let Some(first) = self.start.checked_rem(order.len()) {
            order.rotate_left(first);
            self.at = 0;
        }
        order.extend(last);
        self.servers = order;
        self.target.take_if(|target| silent.contains(target));
        self.silent = silent;
        self
    }

    /// Updates the silent replicas during the call. Otherwise one that has frozen since would be preferred, round after
    /// round, to a leader that was slow once.
    pub fn set_silent(&mut self, silent: Vec<String>) {
        self.silent = silent;
    }

    /// Which replicas may still accept the call once all were tried; `None` = all. If there are none the call fails at
    /// once, since waiting would not help.
    pub fn wait_for(&mut self, awaited: Option<Vec<String>>) {
        self.awaited = awaited;
    }

    pub fn step(&mut self, event: Event, now_ms: u64) -> Action {
        if now_ms >= self.deadline_ms || (self.servers.is_empty() && self.target.is_none()) {
            return Action::GiveUp;
        }
        if event == Event::Lost && now_ms >= self.try_ends_ms {
            self.try_timeout_ms = self.try_timeout_ms.saturating_mul(2).min(self.longest_try_ms);
        }
        match event {
            Event::Ready => self.call(now_ms),
            Event::NotLeader(Some(addr)) if !self.tried.contains(&addr) => {
                // The named leader was silent: another replica may know a newer one.
                match self
                    .untried()
                    .filter(|at| self.silent.contains(&addr) && !self.silent.contains(&self.servers[*at]))
                {
                    Some(at) => (self.target, self.at) = (None, at),
                    None => self.target = Some(addr),
                }
                self.call(now_ms)
            }
            Event::NotLeader(_) | Event::Lost => {
                self.next_server(now_ms);
                self.wait(now_ms)
            }
            Event::Unreachable => {
                let was_leader = self.target.is_some();
                self.next_server(now_ms);
                // The follower that named the leader can relay, whereas a silent replica may cost a whole timeout.
                if was_leader && self.untried().is_some_and(|at| self.silent.contains(&self.servers[at])) {
                    self.wait(now_ms)
                } else {
                    self.call_untried(now_ms)
                }
            }
            Event::Stranger | Event::Unknown | Event::Barred => {
                let stranger = self.target.take().unwrap_or_else(|| self.servers[self.at].clone());
                self.servers.retain(|server| *server != stranger);
                if self.servers.is_empty() {
                    return Action::GiveUp;
                }
                self.at %= self.servers.len();
                self.call_untried(now_ms)
            }
            Event::Busy { retry_ms } => Action::Wait { ms: retry_ms.clamp(1, self.deadline_ms - now_ms) },
        }
    }

    fn call(&mut self, now_ms: u64) -> Action {
        let left = self.deadline_ms - now_ms;
        if std::mem::replace(&mut self.has_tried, true) && left < MIN_RETRY_BUDGET_MS {
            return Action::GiveUp;
        }
        let addr = match &self.target {
            Some(addr) => addr.clone(),
            None => self.servers[self.at].clone(),
        };
        self.tried.push(addr.clone());
        let share = (left / 2).max(MIN_ATTEMPT_TIMEOUT_MS);
        let timeout_ms = self.try_timeout_ms.min(share).min(left).max(1);
        self.try_ends_ms = now_ms + timeout_ms;
        Action::Call { addr, timeout_ms }
    }

    /// Drops the named leader that failed; without one, moves on in the list.
    fn next_server(&mut self, now_ms: u64) {
        let all = self.servers.len();
        if self.target.take().is_none() && all > 0 {
            let is_skipped = |at: &usize| now_ms < SKIP_SILENT_PERIOD_MS && self.silent.contains(&self.servers[*at]);
            let next = (1..=all).map(|step| (self.at + step) % all).find(|at| !is_skipped(at));
            self.at = next.unwrap_or((self.at + 1) % all);
        }
    }

    /// The next replica not tried since the last wait, with unresponsive ones last.
    fn untried(&self) -> Option<usize> {
        let all = self.servers.len();
        let round = (self.at..self.at + all).map(|at| at % all);
        let mut untried = round.filter(|at| !self.tried.contains(&self.servers[*at])).peekable();
        let first = untried.peek().copied();
        untried.find(|at| !self.silent.contains(&self.servers[*at])).or(first)
    }

    fn call_untried(&mut self, now_ms: u64) -> Action {
        match self.untried() {
            Some(at) => {
                self.at = at;
                self.call(now_ms)
            }
            None => self.wait(now_ms),
        }
    }

    fn wait(&mut self, now_ms: u64) -> Action {
        if let Some(awaited) = &self.awaited
            && self.untried().is_none()
            && !self.servers.iter().any(|server| awaited.contains(server))
        {
            return Action::GiveUp;
        }
        self.tried.clear();
        let ms = self.wait_ms.min(self.deadline_ms - now_ms);
        self.wait_ms =
            (self.wait_ms * 2).min(if now_ms < LONG_CALL_THRESHOLD_MS { MAX_BACKOFF_MS } else { LONG_CALL_BACKOFF_MS });
        Action::Wait { ms }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn retry() -> Retry {
        Retry::new(vec!["a".into(), "b".into(), "c".into()], None, 0, 10_000, 1_000)
    }

    fn call(addr: &str) -> Action {
        Action::Call { addr: addr.into(), timeout_ms: 1_000 }
    }

    #[test]
    fn a_leader_hint_is_followed_at_once() {
        let mut retry = retry();
        assert_eq!(retry.step(Event::Ready, 0), call("a"));
        assert_eq!(retry.step(Event::NotLeader(Some("c".into())), 1), call("c"));
    }

    #[test]
    fn circular_leader_hints_do_not_cause_a_busy_loop() {
        let mut retry = retry();
        retry.step(Event::Ready, 0);
        let waited = (0..10).any(|i| {
            let hint = if i % 2 == 0 { "b" } else { "c" };
            matches!(retry.step(Event::NotLeader(Some(hint.into())), i), Action::Wait { .. })
        });
        assert!(waited);
    }

    #[test]
    fn a_hinted_dead_leader_is_tried_once_per_round() {
        let mut retry = retry();
        let dead = || Event::NotLeader(Some("c".into()));
        assert_eq!(retry.step(Event::Ready, 0), call("a"));
        assert_eq!(retry.step(dead(), 1), call("c"));
        assert_eq!(retry.step(Event::Unreachable, 2), call("b"));
        assert_eq!(retry.step(dead(), 3), Action::Wait { ms: INITIAL_BACKOFF_MS });
        // The next round begins with another replica, which may lead by then.
        assert_eq!(retry.step(Event::Ready, 13), call("c"));
        assert_eq!(retry.step(Event::Unreachable, 14), call("a"));
        assert_eq!(retry.step(Event::NotLeader(Some("b".into())), 15), call("b"));
    }

    #[test]
    fn every_server_is_tried_before_the_first_wait() {
        let mut retry = retry();
        assert_eq!(retry.step(Event::Ready, 0), call("a"));
        assert_eq!(retry.step(Event::Unreachable, 1), call("b"));
        assert_eq!(retry.step(Event::Unreachable, 2), call("c"));
        assert_eq!(retry.step(Event::Unreachable, 3), Action::Wait { ms: INITIAL_BACKOFF_MS });
        assert_eq!(retry.step(Event::Ready, 13), call("a"));
    }

    #[test]
    fn a_retry_tries_another_replica_if_the_cached_leader_is_unreachable() {
        let mut retry = Retry::new(vec!["a".into(), "b".into()], Some("x".into()), 0, 10_000, 1_000);
        assert_eq!(retry.step(Event::Ready, 0), call("x"));
        assert_eq!(retry.step(Event::Unreachable, 1), call("a"));
    }

    #[test]
    fn a_silent_address_is_tried_last() {
        let mut retry = retry().after_others(vec!["a".into()]);
        assert_eq!(retry.step(Event::Ready, 0), call("b"));
        assert_eq!(retry.step(Event::NotLeader(Some("a".into())), 1), call("c"), "c may know the next leader");
        assert_eq!(retry.step(Event::NotLeader(Some("a".into())), 2), call("a"), "all others name it");

        // The others are holding an election, and are retried before the unresponsive replica.
        let mut retry = self::retry().after_others(vec!["a".into()]);
        let (mut tried, mut now) = (Vec::new(), 0);
        while now < SKIP_SILENT_PERIOD_MS {
            match retry.step(if tried.is_empty() { Event::Ready } else { Event::NotLeader(None) }, now) {
                Action::Call { addr, .. } => tried.push(addr),
                Action::Wait { ms } => {
                    now += ms;
                    let Action::Call { addr, .. } = retry.step(Event::Ready, now) else { panic!("it asks on") };
                    tried.push(addr);
                }
                Action::GiveUp => panic!("there is time"),
            }
        }
        assert!(tried.len() > 5 && !tried.contains(&"a".to_owned()), "{tried:?}");

        let mut retry = Retry::new(vec!["a".into()], Some("a".into()), 0, 10_000, 1_000).after_others(vec!["a".into()]);
        assert_eq!(retry.step(Event::Ready, 0), call("a"), "there is no other");
    }

    #[test]
    fn a_frozen_replica_delays_a_call_by_at_most_one_timeout() {
        let servers = ["a", "b", "c", "d", "e"].map(String::from);
        for (frozen, leader) in (0..25).map(|n| (&servers[n / 5], &servers[n % 5])).filter(|(a, b)| a != b) {
            for (mask, start) in (0..32).flat_map(|mask| (0..5).map(move |start| (mask, start))) {
                let mut silent: Vec<_> = (0..5).filter(|n| mask >> n & 1 == 1).map(|n| servers[n].clone()).collect();
                let mut retry = Retry::new(servers.to_vec(), None, start, 10_000, 1_000).after_others(silent.clone());
                let (mut event, mut now) = (Event::Ready, 0);
                while now < 2_000 {
                    (event, now) = match retry.step(event, now) {
                        Action::Call { addr, .. } if addr == *leader => break,
                        Action::Call { addr, timeout_ms } if addr == *frozen => {
                            silent.push(addr);
                            (Event::Lost, now + timeout_ms)
                        }
                        Action::Call { addr, .. } => {
                            silent.retain(|server| *server != addr);
                            (Event::NotLeader(Some(leader.clone())), now + 1)
                        }
                        Action::Wait { ms } => (Event::Ready, now + ms),
                        Action::GiveUp => panic!("there is time"),
                    };
                    retry.set_silent(silent.clone());
                }
                assert!(now < 2_000, "frozen {frozen}, leader {leader}, silent {mask:05b}, start {start}");
            }
        }
    }

    #[test]
    fn first_attempts_are_spread_evenly_over_responsive_replicas() {
        for (start, first) in ["b", "c", "b", "c"].into_iter().enumerate() {
            let mut retry = Retry::new(retry().servers, None, start, 10_000, 1_000).after_others(vec!["a".into()]);
            assert_eq!(retry.step(Event::Ready, 0), call(first));
        }
    }

    #[test]
    fn a_relay_is_tried_before_a_silent_replica() {
        let mut retry = retry().after_others(vec!["a".into()]);
        assert_eq!(retry.step(Event::Ready, 0), call("b"));
        assert_eq!(retry.step(Event::NotLeader(Some("c".into())), 1), call("c"));
        assert_eq!(retry.step(Event::Unreachable, 1_001), Action::Wait { ms: INITIAL_BACKOFF_MS });
        assert_eq!(retry.step(Event::Ready, 1_011), call("b"));
    }

    #[test]
    fn a_replica_of_another_cluster_is_not_retried() {
        let mut retry = retry();
        assert_eq!(retry.step(Event::Ready, 0), call("a"));
        assert_eq!(retry.step(Event::Stranger, 1), call("b"));
        assert_eq!(retry.step(Event::Unreachable, 2), call("c"));
        assert!(matches!(retry.step(Event::Unreachable, 3), Action::Wait { .. }));
        assert_eq!(retry.step(Event::Ready, 13), call("b"));
        assert_eq!(retry.step(Event::Stranger, 14), call("c"));
        assert_eq!(retry.step(Event::Stranger, 15), Action::GiveUp);
    }

    #[test]
    fn a_refused_client_waits_only_for_replicas_that_may_accept_it() {
        let after = |awaited: &[&str]| {
            let mut retry = retry();
            assert_eq!(retry.step(Event::Ready, 0), call("a"));
            retry.wait_for(Some(awaited.iter().map(|server| (*server).to_owned()).collect()));
            assert_eq!(retry.step(Event::Barred, 1), call("b"));
            assert_eq!(retry.step(Event::Unreachable, 2), call("c"), "it may take the call");
            retry.step(Event::Unreachable, 3)
        };
        assert_eq!(after(&[]), Action::GiveUp);
        assert_eq!(after(&["a"]), Action::GiveUp, "it has refused");
        assert_eq!(after(&["c"]), Action::Wait { ms: INITIAL_BACKOFF_MS });
    }

    #[test]
    fn a_busy_replica_is_retried_after_the_delay_it_requested() {
        let mut retry = retry();
        retry.step(Event::Ready, 0);
        assert_eq!(retry.step(Event::Busy { retry_ms: 70 }, 1), Action::Wait { ms: 70 });
        assert_eq!(retry.step(Event::Ready, 71), call("a"));
    }

    #[test]
    fn the_attempt_timeout_doubles_only_after_an_attempt_times_out() {
        let mut retry = Retry::new(vec!["a".into()], None, 0, 60_000, 1_000).doubling_to(4_000);
        let (mut now, mut times) = (0, Vec::new());
        for is_broken in [true, false, false, false, false] {
            let Action::Call { timeout_ms, .. } = retry.step(Event::Ready, now) else { panic!("no call at {now} ms") };
            times.push(timeout_ms);
            now += if is_broken { 5 } else { timeout_ms };
            retry.step(Event::Lost, now);
        }
        assert_eq!(times, [1_000, 1_000, 2_000, 4_000, 4_000]);
    }

    #[test]
    fn a_frozen_replica_leaves_time_to_ask_the_others() {
        let mut retry = Retry::new(vec!["a".into(), "b".into(), "c".into()], None, 0, 3_000, 5_000);
        let mut now = 0;
        let mut tried = Vec::new();
        let mut event = Event::Ready;
        loop {
            match retry.step(event, now) {
                Action::Call { addr, timeout_ms } => {
                    tried.push((addr, timeout_ms));
                    now += timeout_ms;
                    event = Event::Lost;
                }
                Action::Wait { ms } => {
                    now += ms;
                    event = Event::Ready;
                }
                Action::GiveUp => break,
            }
        }
        assert_eq!(tried[0], ("a".to_owned(), 1_500));
        assert_eq!(tried[1].0, "b");
        assert_eq!(tried[2].0, "c");
        assert!(tried[2].1 >= MIN_ATTEMPT_TIMEOUT_MS, "{tried:?}");
    }

    #[test]
    fn no_retry_starts_when_too_little_time_is_left() {
        let mut retry = retry();
        assert_eq!(retry.step(Event::Ready, 9_990), Action::Call { addr: "a".into(), timeout_ms: 10 });
        let mut retry = self::retry();
        retry.step(Event::Ready, 9_000);
        assert_eq!(retry.step(Event::NotLeader(Some("b".into())), 9_901), Action::GiveUp);
    }

    #[test]
    fn the_deadline_bounds_every_wait_and_attempt() {
        let mut retry = retry();
        assert_eq!(retry.step(Event::Ready, 9_800), Action::Call { addr: "a".into(), timeout_ms: 200 });
        assert_eq!(retry.step(Event::Busy { retry_ms: 5_000 }, 9_900), Action::Wait { ms: 100 });
        assert_eq!(retry.step(Event::Ready, 10_000), Action::GiveUp);
    }
}
