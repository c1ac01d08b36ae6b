//! The accounts of all caps during one cycle: what runs, what the plan adds, and what it reserves for later starts.
//! `apply` checks each grant again. `backfill::cap_reservations` decides which jobs get a reservation.

use std::collections::BTreeMap;
use std::sync::Arc;

use statemachine::record::{Amounts, Job};
use statemachine::rules::caps::{Asks, CapAccount, CapKey, Held, Limits, QuotaHit};
use statemachine::spec::Shape;
use statemachine::{State, Token};

use super::demand::{Demand, accepted_types};
use crate::compact::CompactSort;
use crate::explain::reason::Reason;
use crate::placement::allocations::{ENDLESS_MS, lease_end_ms, runs_indefinitely};

/// Maximum number of shared accounts per cycle that reserve room for a blocked job. Each costs a search for its start.
const MAX_BLOCKED_SHARED_ACCOUNTS: usize = 16;

pub(crate) struct Ledger {
    has_caps: bool,
    /// Leaves out the text of reasons that waiting resolves.
    is_brief: bool,
    books: Vec<Book>,
    by_account: BTreeMap<CapAccount, usize>,
    by_key: BTreeMap<CapKey, BookList>,
    /// A job is checked several times in a row.
    last: Option<(CapKey, BookList)>,
    /// The leases of all shared accounts with their ends, computed on first use.
    shared_ends: Option<BTreeMap<CapAccount, Vec<(u64, Token)>>>,
    blocked_shared_accounts: usize,
    /// What this plan's placements and preemptions add to shared accounts, apart from the state's claims.
    coming: BTreeMap<CapAccount, Held>,
}

/// Positions in `Ledger::books`; `None` for a job without caps.
type BookList = Option<Arc<[usize]>>;

/// One account.
struct Book {
    limits: Limits,
    /// Open leases.
    running: Held,
    /// `running`, plus this plan's placements.
    started: Held,
    /// `started`, plus what tasks have claimed or preempt for.
    promised: Held,
    /// This plan's placements, with their ends.
    placed: Vec<(u64, Held)>,
    reserved: Vec<Reservation>,
    /// The account has blocked a job for which a reservation was considered.
    has_blocked_job: bool,
}

/// Room for a waiting job from its start on.
struct Reservation {
    from_ms: u64,
    takes: Held,
    /// The account's usage at that time, with the job's.
    used: Held,
}

/// Which of a job's accounts are meant.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Accounts {
    PerUser,
    Shared,
    All,
}

/// The usage beside which a job must fit.
#[derive(Clone, Copy)]
pub(crate) enum Beside {
    Started,
    Promised,
    /// The reservations that begin before this time.
    Reserved(u64),
    /// Both of the last two.
    AllUntil(u64),
}

impl Book {
    fn is_among(&self, accounts: Accounts) -> bool {
        accounts == Accounts::All || self.limits.account.is_shared() == (accounts == Accounts::Shared)
    }

    /// The usage from which later times are predicted. A shared account's claims replace victims that still run and
    /// may be its own, but a job never preempts to get within its user's cap.
    fn present(&self) -> &Held {
        if self.limits.account.is_shared() { &self.started } else { &self.promised }
    }

    fn hit(&self, asks: &impl Asks, beside: Beside) -> Option<QuotaHit> {
        match beside {
            Beside::Started => self.limits.hit(&self.started, asks),
            Beside::Promised => self.limits.hit(&self.promised, asks),
            Beside::Reserved(until_ms) => {
                let mut overlapped = self.reserved.iter().filter(|it| it.from_ms < until_ms);
                overlapped.find_map(|it| self.limits.hit(&it.used, asks))
            }
            Beside::AllUntil(ms) => self.hit(asks, Beside::Promised).or_else(|| self.hit(asks, Beside::Reserved(ms))),
        }
    }

    /// A limit that `asks` alone exceeds, which one that is only reached for now would hide.
    fn permanent_hit(&self, asks: &impl Asks) -> Option<QuotaHit> {
        let hit = self.limits.hit(&Held::default(), asks)?;
        Some(QuotaHit { used: self.running.amount_of(hit.what), ..hit })
    }

    fn count_in_reservations(&mut self, takes: &Held, until_ms: u64) {
        self.reserved.iter_mut().filter(|it| it.from_ms < until_ms).for_each(|it| it.used.add(takes));
    }
}

impl Ledger {
    pub fn new(state: &State) -> Self {
        Self {
            has_caps: state.has_caps(),
            is_brief: false,
            books: Vec::new(),
            by_account: BTreeMap::new(),
            by_key: BTreeMap::new(),
            last: None,
            shared_ends: None,
            blocked_shared_accounts: 0,
            coming: BTreeMap::new(),
        }
    }

    pub fn with_brief_reasons(self, is_brief: bool) -> Self {
        Self { is_brief, ..self }
    }

    pub fn coming(&self) -> &BTreeMap<CapAccount, Held> {
        &self.coming
    }

    fn books_of(&mut self, state: &State, job: &Job) -> &[usize] {
        if !self.has_caps {
            return &[];
        }
        let key = job.cap_key();
        if self.last.as_ref().is_none_or(|(last, _)| *last != key) {
            let list = match self.by_key.get(&key) {
                Some(known) => known.clone(),
                None => self.open_books(state, key),
            };
            self.last = Some((key, list));
        }
        self.last_books()
    }

    fn last_books(&self) -> &[usize] {
        self.last.as_ref().and_then(|(_, list)| list.as_deref()).unwrap_or_default()
    }

    fn open_books(&mut self, state: &State, key: CapKey) -> BookList {
        let mut positions = Vec::new();
        for account in state.accounts_of(key) {
            let position = *self.by_account.entry(account).or_insert(self.books.len());
            if position == self.books.len() {
                let running = state.held_in(account);
                let mut promised = state.claimed_in(account, None);
                promised.add(&running);
                self.books.push(Book {
                    limits: state.limits_of(account),
                    started: running.clone(),
                    running,
                    promised,
                    placed: Vec::new(),
                    reserved: Vec::new(),
                    has_blocked_job: false,
                });
            }
            positions.push(position);
        }
        let list = (!positions.is_empty()).then(|| Arc::from(positions));
        self.by_key.insert(key, list.clone());
        list
    }

    fn books(&mut self, state: &State, job: &Job, accounts: Accounts) -> impl Iterator<Item = &Book> + Clone + use<'_> {
        self.books_of(state, job);
        let books = &self.books;
        self.last_books().iter().map(|position| &books[*position]).filter(move |book| book.is_among(accounts))
    }

    fn positions(&mut self, state: &State, job: &Job, accounts: Accounts) -> Vec<usize> {
        let mut positions = self.books_of(state, job).to_vec();
        positions.retain(|position| self.books[*position].is_among(accounts));
        positions
    }

    pub fn has_accounts(&mut self, state: &State, job: &Job, accounts: Accounts) -> bool {
        self.books(state, job, accounts).next().is_some()
    }

    pub fn has_type_limits(&mut self, state: &State, job: &Job) -> bool {
        self.books(state, job, Accounts::All).any(|book| book.limits.has_types())
    }

    pub fn limits(&mut self, state: &State, job: &Job, accounts: Accounts) -> Vec<Limits> {
        self.books(state, job, accounts).map(|book| book.limits.clone()).collect()
    }

    /// The limit that keeps the job from taking `asks`. A permanent one comes first.
    pub fn hit(
        &mut self,
        state: &State,
        job: &Job,
        asks: &impl Asks,
        accounts: Accounts,
        beside: Beside,
    ) -> Option<QuotaHit> {
        let mut books = self.books(state, job, accounts);
        let hit = books.clone().find_map(|book| book.hit(asks, beside))?;
        Some(books.find_map(|book| book.permanent_hit(asks)).unwrap_or(hit))
    }

    /// The limit that blocks each of these demands, preferring one that does so only for now.
    pub fn hit_by_all(
        &mut self,
        state: &State,
        job: &Job,
        demands: impl Iterator<Item = Demand>,
        accounts: Accounts,
        beside: Beside,
    ) -> Option<QuotaHit> {
        let mut mildest: Option<QuotaHit> = None;
        for demand in demands {
            let hit = self.hit(state, job, &demand, accounts, beside)?;
            if mildest.as_ref().is_none_or(|earlier| earlier.is_permanent() && !hit.is_permanent()) {
                mildest = Some(hit);
            }
        }
        mildest
    }

    /// The limit that the gang would exceed on any nodes; `None` while one of its GPU types is left.
    pub fn hit_by_shape(
        &mut self,
        state: &State,
        job: &Job,
        (shape, capacity): (&Shape, &Amounts),
        accounts: Accounts,
        beside: Beside,
    ) -> Option<QuotaHit> {
        if self.books_of(state, job).is_empty() {
            return None;
        }
        let least = Demand::of_shape(shape);
        if !self.has_type_limits(state, job) || accepted_types(shape, capacity).next().is_none() {
            return self.hit(state, job, &least, accounts, beside);
        }
        let demands = accepted_types(shape, capacity).map(|gpu_type| least.with_type(gpu_type));
        self.hit_by_all(state, job, demands, accounts, beside)
    }

    /// The limit that the gang exceeds on each of the nodes that have its GPUs, with what it takes there.
    pub fn hit_on_all_nodes(&mut self, state: &State, job: &Job, shape: &Shape) -> Option<QuotaHit> {
        if self.books_of(state, job).is_empty() {
            return None;
        }
        self.hit_by_all(state, job, Demand::on_all_nodes(state, shape).into_iter(), Accounts::All, Beside::Started)
    }

    pub fn reason(&self, state: &State, hit: QuotaHit) -> Reason {
        if self.is_brief && !hit.is_permanent() {
            return Reason::Quota { hit, text: String::new() };
        }
        let book = self.by_account.get(&hit.account).map(|position| &self.books[*position]);
        let text = state.quota_reason(&hit, book.map_or(hit.used, |book| book.running.amount_of(hit.what)));
        Reason::Quota { hit, text }
    }

    /// Counts a job that starts now.
    pub fn start(&mut self, state: &State, job: &Job, takes: &Amounts, until_ms: u64) {
        for position in self.positions(state, job, Accounts::All) {
            let takes = Held::of_job(takes.clone());
            let book = &mut self.books[position];
            book.started.add(&takes);
            book.promised.add(&takes);
            book.count_in_reservations(&takes, until_ms);
            if book.limits.account.is_shared() {
                self.coming.entry(book.limits.account).or_default().add(&takes);
            }
            book.placed.push((until_ms.min(ENDLESS_MS), takes));
        }
    }

    /// Counts a job that starts on its claim, and may take more than that.
    pub fn start_on_claim(&mut self, state: &State, job: &Job, takes: &Amounts, claimed: &Amounts) {
        for position in self.positions(state, job, Accounts::All) {
            let book = &mut self.books[position];
            book.started.add_job(takes);
            book.promised.take_job(claimed);
            book.promised.add_job(takes);
        }
    }

    /// Counts a job that others are preempted for.
    pub fn promise(&mut self, state: &State, job: &Job, takes: &Amounts) {
        for position in self.positions(state, job, Accounts::All) {
            let book = &mut self.books[position];
            book.promised.add_job(takes);
            if book.limits.account.is_shared() {
                self.coming.entry(book.limits.account).or_default().add_job(takes);
            } else {
                book.count_in_reservations(&Held::of_job(takes.clone()), u64::MAX);
            }
        }
    }

    /// Marks the account as blocking a job. Returns whether that job is the one for which it may reserve room.
    pub fn is_first_blocked(&mut self, account: CapAccount) -> bool {
        let Some(book) = self.by_account.get(&account).map(|position| &mut self.books[*position]) else { return false };
        if std::mem::replace(&mut book.has_blocked_job, true) {
            return false;
        }
        if !account.is_shared() {
            return book.reserved.is_empty();
        }
        self.blocked_shared_accounts += 1;
        self.blocked_shared_accounts <= MAX_BLOCKED_SHARED_ACCOUNTS
    }

    /// When `takes` fits these accounts, given the ends of running jobs. From `ENDLESS_MS` on the time is unknown;
    /// `None` if too much runs indefinitely.
    pub fn room_from_ms(
        &mut self,
        state: &State,
        job: &Job,
        takes: &Held,
        accounts: Accounts,
        steps: &mut u64,
    ) -> Option<u64> {
        let mut from_ms = state.meta.clock_ms;
        for position in self.positions(state, job, accounts) {
            let mut endings = self.endings(state, position, steps).into_iter();
            let book = &self.books[position];
            let mut used = book.present().clone();
            while book.limits.hit(&used, takes).is_some() {
                let (end_ms, ending) = endings.next()?;
                from_ms = from_ms.max(end_ms);
                used.take(&ending);
            }
        }
        Some(from_ms)
    }

    /// Keeps room for the job in these accounts from `from_ms` on. Later jobs start only if they end before then, or fit
    /// beside it.
    pub fn reserve(
        &mut self,
        state: &State,
        job: &Job,
        takes: &Held,
        from_ms: u64,
        accounts: Accounts,
        steps: &mut u64,
    ) {
        for position in self.positions(state, job, accounts) {
            let endings = self.endings(state, position, steps);
            let book = &mut self.books[position];
            let mut used = book.present().clone();
            endings.iter().take_while(|(end_ms, _)| *end_ms <= from_ms).for_each(|(_, ending)| used.take(ending));
            for other in &mut book.reserved {
                if other.from_ms <= from_ms { used.add(&other.takes) } else { other.used.add(takes) }
            }
            used.add(takes);
            book.reserved.push(Reservation { from_ms, takes: takes.clone(), used });
        }
    }

    /// The usage that will leave an account, earliest first.
    fn endings(&mut self, state: &State, position: usize, steps: &mut u64) -> Vec<(u64, Held)> {
        let book = &self.books[position];
        let account = book.limits.account;
        let mut endings: Vec<(u64, Held)> = Vec::new();
        if account.is_shared() {
            let ends = self.shared_ends.get_or_insert_with(|| ends_in_shared_accounts(state, steps));
            for (end_ms, token) in ends.get(&account).into_iter().flatten() {
                endings
                    .extend(state.leases.get(token).map(|lease| (*end_ms, Held::of_job(lease.value.amounts.clone()))));
            }
        } else {
            for lease in state.leases_in(account) {
                endings.extend(expected_end_ms(state, lease).map(|ms| (ms, Held::of_job(lease.amounts.clone()))));
            }
        }
        endings.extend(book.placed.iter().cloned());
        endings.sort_compact(|(end_ms, _)| *end_ms);
        endings
    }
}

/// `None` for a lease that runs indefinitely.
fn expected_end_ms(state: &State, lease: &statemachine::record::Lease) -> Option<u64> {
    (!runs_indefinitely(state, lease)).then(|| lease_end_ms(state, lease).unwrap_or(ENDLESS_MS))
}

fn ends_in_shared_accounts(state: &State, steps: &mut u64) -> BTreeMap<CapAccount, Vec<(u64, Token)>> {
    *steps += state.leases.len() as u64;
    let mut ends: BTreeMap<CapAccount, Vec<(u64, Token)>> = BTreeMap::new();
    for (token, lease) in state.leases.iter() {
        let Some(end_ms) = expected_end_ms(state, &lease.value) else { continue };
        let Some(job) = state.jobs.get(&lease.value.task.job) else { continue };
        for account in state.accounts_of(job.value.cap_key()).into_iter().filter(|account| account.is_shared()) {
            ends.entry(account).or_default().push((end_ms, *token));
        }
    }
    ends
}
