//! Exponential backoff for the core's failed calls.

/// First wait before a failed report or fetch is repeated; doubles up to the maximum.
pub const INITIAL_RETRY_DELAY_MS: u64 = 100;
const MAX_RETRY_DELAY_MS: u64 = 2_000;

#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    pub at: u64,
    pub wait: u64,
}

impl Backoff {
    pub const NOW: Backoff = Backoff { at: 0, wait: INITIAL_RETRY_DELAY_MS };

    pub fn failed(&mut self, now: u64) {
        self.at = now + self.wait;
        self.wait = (self.wait * 2).min(MAX_RETRY_DELAY_MS);
    }
}
