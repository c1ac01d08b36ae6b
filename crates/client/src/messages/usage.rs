//! GPU time of jobs, and its sum.

use crate::output::humanize::counted;

/// `4.5`; `?` if it is not known.
pub fn hours(gpu_ms: Option<i64>) -> String {
    gpu_ms.map_or("?".to_owned(), |ms| format!("{:.1}", ms as f64 / 3_600_000.0))
}

/// What several jobs used.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sum {
    pub jobs: u32,
    pub gpu_ms: i64,
    /// The sum is a lower bound, since some jobs' usage is unknown.
    pub is_least: bool,
    /// Of the files that count towards the quota.
    pub files_bytes: u64,
    /// The total wait of the jobs that started, and their number.
    wait_ms: i64,
    started: u32,
}

impl Sum {
    pub fn add(&mut self, gpu_ms: Option<i64>) {
        self.jobs = self.jobs.saturating_add(1);
        self.gpu_ms = self.gpu_ms.saturating_add(gpu_ms.unwrap_or(0));
        self.is_least |= gpu_ms.is_none();
    }

    pub fn add_wait(&mut self, wait_ms: i64) {
        self.wait_ms = self.wait_ms.saturating_add(wait_ms);
        self.started = self.started.saturating_add(1);
    }

    pub fn mean_wait_ms(&self) -> Option<i64> {
        self.wait_ms.checked_div(self.started.into())
    }

    /// `more`: there are further jobs, which are not listed.
    pub fn summary(&self, more: bool) -> String {
        let least = if self.is_least { "at least " } else { "" };
        let of = if more { format!(" of the {}", counted(self.jobs, "listed job")) } else { String::new() };
        format!("Total: {least}{} GPU hours{of}.", hours(Some(self.gpu_ms)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_total_with_unknown_usage_is_shown_as_a_lower_bound() {
        let mut sum = Sum::default();
        [Some(14_400_000), None, Some(1_800_000)].into_iter().for_each(|ms| sum.add(ms));
        assert_eq!(sum.summary(false), "Total: at least 4.5 GPU hours.");
        let sum = Sum { is_least: false, jobs: 2, ..sum };
        assert_eq!(sum.summary(true), "Total: 4.5 GPU hours of the 2 listed jobs.");
        assert_eq!([None, Some(0)].map(hours), ["?", "0.0"]);
    }
}
