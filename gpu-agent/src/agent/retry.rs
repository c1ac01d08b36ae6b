//! When the agent's core repeats a call that has failed.

/// First wait before a failed report or fetch is repeated; doubles up to the maximum.
pub const RETRY_FIRST_MS: u64 = 100;
const RETRY_MAX_MS: u64 = 2_000;

#[derive(Clone, Copy, Debug)]
pub struct Retry {
    pub at: u64,
    pub wait: u64,
}

impl Retry {
    pub const NOW: Retry = Retry { at: 0, wait: RETRY_FIRST_MS };

    pub fn failed(&mut self, now: u64) {
        self.at = now + self.wait;
        self.wait = (self.wait * 2).min(RETRY_MAX_MS);
    }
}
