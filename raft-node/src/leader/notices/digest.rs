//! Collects notices into one Slack message of bounded size.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use statemachine::JobId;

use super::NoticeKind;

/// Further notices are only counted.
const MAX_LINES_PER_KIND: usize = 10;
/// The tasks of one array cause at most one notice of each kind in this time.
const ARRAY_INTERVAL: Duration = Duration::from_secs(3_600);

#[derive(Default)]
pub(super) struct Digest {
    /// The lines, and the number of omitted ones.
    pending: BTreeMap<NoticeKind, (Vec<String>, u64)>,
    muted_until: BTreeMap<(JobId, NoticeKind), Instant>,
}

impl Digest {
    /// `array`: set if the notice is about one of its tasks.
    pub(super) fn add(&mut self, kind: NoticeKind, array: Option<JobId>, line: String, now: Instant) {
        if let Some(array) = array {
            if self.muted_until.contains_key(&(array, kind)) {
                return;
            }
            self.muted_until.insert((array, kind), now + ARRAY_INTERVAL);
        }
        let (lines, omitted) = self.pending.entry(kind).or_default();
        if lines.len() < MAX_LINES_PER_KIND { lines.push(line) } else { *omitted += 1 }
    }

    /// Removes the pending notices, and returns them as a JSON payload.
    pub(super) fn take(&mut self, now: Instant) -> Option<String> {
        self.muted_until.retain(|_, until| now < *until);
        let mut all = Vec::new();
        for (kind, (lines, omitted)) in std::mem::take(&mut self.pending) {
            all.extend(lines);
            all.extend((omitted > 0).then(|| format!("and {omitted} more {}", kind.name())));
        }
        let text = all.join("\n").replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;");
        (!text.is_empty()).then(|| serde_json::json!({ "text": text }).to_string())
    }
}

/// A user's text as a code span that cannot become a mention, link or markup. Chat servers link even bare host names, so
/// dots are replaced by a lookalike.
pub(super) fn quoted(text: &str) -> String {
    code_span(text, " -+=,")
}

/// Like [`quoted`], with the punctuation of audit records. A link or a mention would also need `<`, `[`, `/`, `@` or a dot.
pub(super) fn quoted_clause(text: &str) -> String {
    code_span(text, " -+=,:;()\">")
}

fn code_span(text: &str, punctuation: &str) -> String {
    let inert = |c: char| match c {
        '.' => '\u{2024}',
        c if c.is_alphanumeric() || punctuation.contains(c) => c,
        _ => '_',
    };
    format!("`{}`", text.chars().map(inert).collect::<String>())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_notices_are_merged_into_one_short_message() {
        let (mut digest, now) = (Digest::default(), Instant::now());
        for _ in 0..1_000 {
            digest.add(NoticeKind::Ended, None, "job".into(), now);
            digest.add(NoticeKind::Stalled, Some(JobId(1)), "<task>".into(), now);
        }
        let expected = format!(r#"{{"text":"&lt;task&gt;\n{}and 990 more ended"}}"#, r"job\n".repeat(10));
        assert_eq!(digest.take(now), Some(expected));
        for is_sent in [false, true] {
            digest.add(NoticeKind::Stalled, Some(JobId(1)), "task".into(), now);
            assert_eq!(digest.take(now + ARRAY_INTERVAL).is_some(), is_sent);
        }
    }
}
