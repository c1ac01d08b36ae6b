//! Recognises events in a replica's log by the `event` field of its JSON lines.

use serde_json::Value;
use vocabulary::log_event::{DAMAGED_FILE, WRONG_CLOCK};

/// Release 0.5.0, which `mixed-nemesis` runs, logs no `event`. These are the beginnings of its messages.
const RELEASED_MESSAGES: [(&str, &str); 5] = [
    (DAMAGED_FILE, "one of the two Raft vote files is unreadable"),
    (DAMAGED_FILE, "the database is unusable and was moved aside"),
    (DAMAGED_FILE, "snapshot is damaged, trying an older one"),
    (DAMAGED_FILE, "no snapshot is usable: they were moved aside"),
    (WRONG_CLOCK, "this machine's clock is "),
];

fn lines(log: &str) -> impl Iterator<Item = Value> {
    log.lines().filter_map(|line| serde_json::from_str(line).ok())
}

/// Whether a line has this value of [`vocabulary::log_event`].
pub fn has_event(log: &str, event: &str) -> bool {
    lines(log).any(|line| line["event"] == event)
}

/// Like [`has_event`], for a replica that may run the last release.
pub fn reports(log: &str, event: &str) -> bool {
    let is_released_message = |line: Value| {
        let message = line["message"].as_str().unwrap_or_default();
        RELEASED_MESSAGES.iter().any(|(of, beginning)| *of == event && message.starts_with(beginning))
    };
    has_event(log, event) || lines(log).any(is_released_message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_event_is_found_whatever_its_message_says() {
        let log = "replica 1 of cluster 2\n{\"message\":\"any words\",\"event\":\"damaged_file\"}\n";
        assert!(reports(log, DAMAGED_FILE) && !reports(log, WRONG_CLOCK));
        assert!(!reports(r#"{"message":"damaged_file"}"#, DAMAGED_FILE));
    }

    #[test]
    fn an_event_of_the_last_release_is_found_by_its_message() {
        let log = r#"{"level":"ERROR","message":"this machine's clock is 600 s behind the group's: correct it"}"#;
        assert!(reports(log, WRONG_CLOCK) && !has_event(log, WRONG_CLOCK) && !reports(log, DAMAGED_FILE));
    }
}
