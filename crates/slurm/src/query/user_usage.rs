//! Each user's decayed GPU time in each account. The cluster decays only the totals of accounts, so this applies the same
//! half-life to the daily totals of users.

use std::collections::BTreeMap;

use client::connect::calls::read_mode;
use jiff::Timestamp;
use proto::{Client, v1};

const DAY_MS: i64 = 86_400_000;
/// Older usage has decayed to less than a thousandth.
const HALF_LIVES: i64 = 10;

#[derive(Default)]
pub struct UserUsage {
    /// GPU-ms by account and user.
    accounts: BTreeMap<String, BTreeMap<String, f64>>,
}

impl UserUsage {
    /// `user`: empty for all.
    pub async fn load(client: &Client, half_life_ms: u64, user: &str) -> Result<Self, proto::Error> {
        let (now_ms, half_life_ms) = (Timestamp::now().as_millisecond(), half_life_ms.max(1).cast_signed());
        let request = v1::GetUsageRequest {
            read: read_mode(false),
            since_unix_ms: now_ms.saturating_sub(half_life_ms.saturating_mul(HALF_LIVES)).max(1),
            by: ["day", "tenant", "user"].map(str::to_owned).to_vec(),
            user: user.to_owned(),
            ..Default::default()
        };
        let report = client.get_usage(request).await?;
        Ok(Self::decayed(report, now_ms, half_life_ms))
    }

    fn decayed(report: v1::UsageReport, now_ms: i64, half_life_ms: i64) -> Self {
        let mut usage = Self::default();
        for row in report.rows {
            // Only days that are too old to count are merged into months.
            let Ok(midnight) = format!("{}T00:00:00Z", row.period).parse::<Timestamp>() else { continue };
            // A day's usage counts as if it had come in the middle of the day, or of the part that has passed.
            let since_ms = (now_ms - midnight.as_millisecond()).max(0);
            let age_ms = since_ms - since_ms.min(DAY_MS) / 2;
            let held_ms = row.usage.map_or(0, |usage| usage.held_gpu_ms) as f64;
            let sum = usage.accounts.entry(row.tenant).or_default().entry(row.user).or_default();
            *sum += held_ms * (-(age_ms as f64) / half_life_ms as f64).exp2();
        }
        usage
    }

    pub fn users_of(&self, account: &str) -> impl Iterator<Item = &String> + use<'_> {
        self.accounts.get(account).into_iter().flat_map(BTreeMap::keys)
    }

    pub fn gpu_ms(&self, account: &str, user: &str) -> u64 {
        self.accounts.get(account).and_then(|users| users.get(user)).map_or(0, |ms| *ms as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_users_usage_halves_each_half_life() {
        let row = |period: &str, user: &str| v1::UsageRow {
            period: period.into(),
            tenant: "lab".into(),
            user: user.into(),
            usage: Some(v1::Usage { held_gpu_ms: 8_000, ..Default::default() }),
            ..Default::default()
        };
        let rows = vec![row("1970-01-01", "ann"), row("1970-01-08", "ann"), row("1970-01-08", "bob")];
        let report = v1::UsageReport { rows, ..Default::default() };
        let usage = UserUsage::decayed(report, 14 * DAY_MS + DAY_MS / 2, 7 * DAY_MS);
        assert_eq!(["ann", "bob", "cy"].map(|user| usage.gpu_ms("lab", user)), [6_000, 4_000, 0]);
    }
}
