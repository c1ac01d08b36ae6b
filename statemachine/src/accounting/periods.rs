//! Tables of accounts by day, whose oldest days become months.
//!
//! What is kept depends on the number of days and months that have rows, not on a clock: a wall clock that jumps ahead
//! by years drops nothing.

use crate::collections::table::Table;
use crate::record::{Account, Period, Sum};
use crate::text::{date, utc};

/// Days with rows of their own.
pub const RETENTION_DAYS: usize = 100;
/// Months that are kept before these days.
pub const RETENTION_MONTHS: usize = 60;
/// Beyond this many rows, new ones omit the user. At 20% more, they keep only the day.
pub const MAX_DETAILED_ROWS: usize = 500_000;

pub(super) const DAY_MS: i64 = 86_400_000;
/// The last day of the year 9999.
const LAST_DAY: u32 = 2_932_896;

/// The day of a Unix time in ms, clamped to the supported range.
pub fn day_of(unix_ms: i64) -> u32 {
    u32::try_from(unix_ms.max(0) / DAY_MS).map_or(LAST_DAY, |day| day.min(LAST_DAY))
}

pub(super) fn midnight_ms(day: u32) -> i64 {
    i64::from(day) * DAY_MS
}

fn first_of_month(day: u32) -> u32 {
    let (_, _, nth) = date(midnight_ms(day));
    day.saturating_sub(u32::try_from(nth - 1).unwrap_or(0))
}

fn next_month(day: u32) -> u32 {
    first_of_month(first_of_month(day).saturating_add(31))
}

impl Period {
    /// `2026-11-25`, or `2026-11`. These texts sort as the times do.
    pub fn text(self) -> String {
        let (day, length) = match self {
            Period::Month(first) => (first, "2026-11".len()),
            Period::Day(day) => (day, "2026-11-25".len()),
        };
        utc(midnight_ms(day)).chars().take(length).collect()
    }

    pub fn month(self) -> Self {
        match self {
            Period::Month(_) => self,
            Period::Day(day) => Period::Month(first_of_month(day)),
        }
    }

    /// Sorts before all of its rows.
    pub(super) fn first_key(self) -> Account {
        Account { period: self, tenant: String::new(), gpu_type: String::new(), user: String::new() }
    }

    /// Sorts after all of its rows.
    fn end_key(self) -> Account {
        match self {
            Period::Month(first) => Period::Month(first.saturating_add(1)).first_key(),
            Period::Day(day) => Period::Day(day.saturating_add(1)).first_key(),
        }
    }
}

/// Whole days of UTC, since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Days {
    pub first: u32,
    /// The day after the last one.
    pub end: u32,
}

impl Days {
    /// The days that this time touches; `until_ms` is not part of it.
    pub fn touched(since_ms: i64, until_ms: i64) -> Self {
        let first = day_of(since_ms);
        Self { first, end: day_of(until_ms.saturating_sub(1)).saturating_add(1).max(first) }
    }

    /// The `days` days that end with the one containing `unix_ms`.
    pub fn up_to(unix_ms: i64, days: u32) -> Self {
        let end = day_of(unix_ms).saturating_add(1);
        Self { first: end.saturating_sub(days), end }
    }

    /// The calendar month that contains this time.
    pub fn month_of(unix_ms: i64) -> Self {
        let day = day_of(unix_ms);
        Self { first: first_of_month(day), end: next_month(day) }
    }

    pub fn since_ms(self) -> i64 {
        midnight_ms(self.first)
    }

    pub fn until_ms(self) -> i64 {
        midnight_ms(self.end)
    }

    pub(super) fn has(self, day: u32) -> bool {
        (self.first..self.end).contains(&day)
    }

    /// Widens each end to a whole month if the table has merged that month's days.
    pub(super) fn as_kept<V: Clone>(self, table: &Table<Account, V>) -> Self {
        let oldest = table.range(Period::Day(0).first_key()..).next().map(|(key, _)| key.period);
        let is_folded = |day: u32| {
            oldest.is_none_or(|oldest| Period::Day(day) < oldest) && has_rows(table, Period::Day(day).month())
        };
        let last = self.end.saturating_sub(1);
        Self {
            first: if is_folded(self.first) { first_of_month(self.first) } else { self.first },
            end: if is_folded(last) { next_month(last) } else { self.end },
        }
    }

    /// The rows of these days, and of the months that begin on them.
    pub(crate) fn rows<V: Clone>(self, table: &Table<Account, V>) -> impl Iterator<Item = (&Account, &V)> {
        let of = |period: fn(u32) -> Period| table.range(period(self.first).first_key()..period(self.end).first_key());
        of(Period::Month).chain(of(Period::Day))
    }
}

fn has_rows<V: Clone>(table: &Table<Account, V>, period: Period) -> bool {
    table.range(period.first_key()..period.end_key()).next().is_some()
}

/// The months and the days that have rows, oldest first.
fn periods<V: Clone>(table: &Table<Account, V>) -> (Vec<Period>, Vec<Period>) {
    let from = |key: Account| table.range(key..).next().map(|(key, _)| key.period);
    let all = std::iter::successors(from(Period::Month(0).first_key()), |period| from(period.end_key()));
    all.partition(|period| matches!(period, Period::Month(_)))
}

pub(super) fn is_bounded<V: Clone>(table: &Table<Account, V>) -> bool {
    let (months, days) = periods(table);
    months.len() <= RETENTION_MONTHS
        && days.len() <= RETENTION_DAYS
        && table.len() <= MAX_DETAILED_ROWS + MAX_DETAILED_ROWS / 5 + RETENTION_DAYS + RETENTION_MONTHS
}

/// Adds to the row of a day.
pub(super) fn book<V: Sum>(table: &mut Table<Account, V>, key: Account, more: &V) {
    book_within(table, key, more, MAX_DETAILED_ROWS);
}

fn book_within<V: Sum>(table: &mut Table<Account, V>, mut key: Account, more: &V, rows: usize) {
    if table.update(&key, |row| row.add(more)).is_some() {
        return;
    }
    if table.len() >= rows {
        key.user.clear();
    }
    if table.len() >= rows + rows / 5 && !table.contains(&key) {
        key = key.period.first_key();
    }
    let is_new_day = !has_rows(table, key.period);
    add(table, key, more);
    if is_new_day {
        make_room(table);
    }
}

fn add<V: Sum>(table: &mut Table<Account, V>, key: Account, more: &V) {
    if table.update(&key, |row| row.add(more)).is_none() {
        table.insert(key, more.clone());
    }
}

/// Enforces retention after a day was added: merges the oldest day into its month, and drops the oldest month.
fn make_room<V: Sum>(table: &mut Table<Account, V>) {
    let (_, days) = periods(table);
    let Some(oldest) = days.first().filter(|_| days.len() > RETENTION_DAYS) else { return };
    for (key, row) in take(table, *oldest) {
        add(table, Account { period: key.period.month(), ..key }, &row);
    }
    let (months, _) = periods(table);
    if let Some(oldest) = months.first().filter(|_| months.len() > RETENTION_MONTHS) {
        take(table, *oldest);
    }
}

fn take<V: Clone>(table: &mut Table<Account, V>, period: Period) -> Vec<(Account, V)> {
    let rows = table.range(period.first_key()..period.end_key());
    let rows: Vec<(Account, V)> = rows.map(|(key, row)| (key.clone(), row.clone())).collect();
    rows.iter().for_each(|(key, _)| drop(table.remove(key)));
    rows
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::ResourceTime;

    /// 2024-01-01.
    const NEW_YEAR: u32 = 19_723;

    fn one() -> ResourceTime {
        ResourceTime { held_ms: 1, ..ResourceTime::default() }
    }

    fn key(day: u32, tenant: &str, user: &str) -> Account {
        Account { period: Period::Day(day), tenant: tenant.into(), gpu_type: "h100".into(), user: user.into() }
    }

    fn held(table: &Table<Account, ResourceTime>, days: Days) -> u64 {
        days.as_kept(table).rows(table).map(|(_, row)| row.held_ms).sum()
    }

    #[test]
    fn old_daily_rows_merge_into_months_and_old_months_expire() {
        let mut table = Table::default();
        (0..140).for_each(|nth| book(&mut table, key(NEW_YEAR + nth, "lab", "ann"), &one()));
        let months: Vec<(String, u64)> =
            table.iter().take(3).map(|(key, row)| (key.period.text(), row.held_ms)).collect();
        assert_eq!(months, [("2024-01".to_owned(), 31), ("2024-02".to_owned(), 9), ("2024-02-10".to_owned(), 1)]);
        let days = |first, end| Days { first: NEW_YEAR + first, end: NEW_YEAR + end };
        assert_eq!(days(35, 36).as_kept(&table), days(31, 60), "a February of 29 days, whole");
        assert_eq!([days(35, 36), days(40, 45), days(0, 140)].map(|days| held(&table, days)), [29, 5, 140]);

        book(&mut table, key(LAST_DAY, "lab", "ann"), &one());
        assert_eq!(held(&table, days(0, 140)), 140, "a clock that leapt drops nothing");
        (140..2_200).for_each(|nth| book(&mut table, key(NEW_YEAR + nth, "lab", "ann"), &one()));
        assert!(
            is_bounded(&table) && table.len() == RETENTION_DAYS + RETENTION_MONTHS && held(&table, days(0, 31)) == 0
        );
    }

    #[test]
    fn a_full_usage_table_merges_names_but_keeps_the_total_time() {
        let mut table = Table::default();
        (0..40).for_each(|nth| book_within(&mut table, key(NEW_YEAR, "lab", &format!("u{nth}")), &one(), 10));
        (0..40).for_each(|nth| book_within(&mut table, key(NEW_YEAR, &format!("t{nth}"), "ann"), &one(), 10));
        book_within(&mut table, key(NEW_YEAR, "lab", "new"), &one(), 10);
        assert_eq!(table.get(&key(NEW_YEAR, "lab", "")).map(|row| row.held_ms), Some(31));
        assert_eq!((table.len(), held(&table, Days { first: 0, end: LAST_DAY })), (13, 81));
    }
}
