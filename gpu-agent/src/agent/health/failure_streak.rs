//! Detects a node on which jobs of several users fail in a row without a known fault. One user's failures prove
//! nothing, since they may share a mistake. Pure.

/// Users whose jobs have to fail in a row.
const USER_THRESHOLD: usize = 3;

/// The users whose jobs failed here since the last one that succeeded.
#[derive(Debug, Default)]
pub struct FailureStreak(Vec<String>);

impl FailureStreak {
    pub fn succeeded(&mut self) {
        self.0.clear();
    }

    /// Returns true if the node must be tested, and then resets the streak.
    pub fn failed(&mut self, user: &str) -> bool {
        if !self.0.iter().any(|known| known == user) {
            self.0.push(user.to_owned());
        }
        let is_long = self.0.len() >= USER_THRESHOLD;
        if is_long {
            self.0.clear();
        }
        is_long
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_consecutive_failures_of_different_users_form_a_streak() {
        let mut streak = FailureStreak::default();
        assert_eq!(["ann", "ann", "ann", "bob", "ann"].map(|user| streak.failed(user)), [false; 5]);
        streak.succeeded();
        assert_eq!(["eve", "ann", "bob", "eve"].map(|user| streak.failed(user)), [false, false, true, false]);
    }
}
