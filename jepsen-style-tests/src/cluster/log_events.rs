//! Recognises events in a replica's log by the `event` field of its JSON lines.

use serde_json::Value;

fn lines(log: &str) -> impl Iterator<Item = Value> {
    log.lines().filter_map(|line| serde_json::from_str(line).ok())
}

/// Whether a line has this value of [`vocabulary::log_event`].
pub fn has_event(log: &str, event: &str) -> bool {
    lines(log).any(|line| line["event"] == event)
}

#[cfg(test)]
mod tests {
    use vocabulary::log_event::{DAMAGED_FILE, WRONG_CLOCK};

    use super::*;

    #[test]
    fn an_event_is_found_whatever_its_message_says() {
        let log = "replica 1 of cluster 2\n{\"message\":\"any words\",\"event\":\"damaged_file\"}\n";
        assert!(has_event(log, DAMAGED_FILE) && !has_event(log, WRONG_CLOCK));
        assert!(!has_event(r#"{"message":"damaged_file"}"#, DAMAGED_FILE));
    }
}
