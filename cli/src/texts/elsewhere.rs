//! When partner clusters would start a job like one that waits here.

use std::time::Duration;

use proto::{Client, v1};

use super::why::row;
use crate::words::to_come;

/// `why` also answers without a leader, and only a leader asks partners.
const PATIENCE: Duration = Duration::from_secs(3);

/// Empty without partners, and if the leader does not answer.
pub async fn ask(client: &Client, why: &v1::Why) -> Vec<v1::StartElsewhere> {
    if !why.has_partners || why.code.is_empty() || !why.parts.is_empty() {
        return Vec::new();
    }
    let asked = tokio::time::timeout(PATIENCE, client.ask_elsewhere(v1::AskElsewhereRequest { job_id: why.job_id }));
    asked.await.ok().and_then(Result::ok).unwrap_or_default().starts
}

pub fn line(start: &v1::StartElsewhere, now_unix_ms: i64) -> String {
    const THERE: &str = "such a job, submitted there,";
    let told = match start.latest_ms {
        _ if !start.trouble.is_empty() => start.trouble.clone(),
        Some(0) => format!("{THERE} would start now"),
        Some(ms) => format!("{THERE} would start by {}", to_come(now_unix_ms.saturating_add_unsigned(ms), now_unix_ms)),
        None => format!("{THERE} would wait ({}), and its start can't be told", start.code),
    };
    row("Elsewhere", &format!("{}: {told}", start.cluster))
}
