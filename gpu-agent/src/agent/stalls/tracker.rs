//! Decides when an attempt last made progress on this node: by what the job states, or else by any write.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use proto::v1::{PartActivity, RankProgress};

use super::stated::{FileWatch, ProgressRule};
use super::writes::{self, Counter, Target};
use crate::agent::data_dir::attempts::Attempts;
use crate::agent::launch::shims::TrackedRank;
use crate::clock::boot_ms;
use crate::ipc::control_page::ControlPage;
use crate::sys::processes::ProcessTable;

/// A write that is sampled sooner after output may have been that output.
const MIN_WRITE_LEAD_MS: u64 = 15_000;

#[derive(Default)]
pub(super) struct ProgressTracker {
    ranks: BTreeMap<u32, RankState>,
    files: FileWatch,
    /// Set if the job states its progress. Times are ms of CLOCK_BOOTTIME.
    stated_at: Option<u64>,
    /// The last output that a shim relayed.
    relayed_at: u64,
}

struct RankState {
    rule: Option<ProgressRule>,
    counters: BTreeSet<Counter>,
    last_write: Option<(u64, Counter)>,
    /// As the previous sample left it in the control page.
    output_at: u64,
}

impl ProgressTracker {
    /// `None` if a rank's rule cannot be read; the leader then stops the timer.
    pub fn sample(
        &mut self,
        ranks: &mut [TrackedRank],
        process_table: &ProcessTable,
        attempts: &Attempts,
        now: u64,
    ) -> Option<PartActivity> {
        for rank in ranks.iter_mut() {
            self.sample_rank(rank, process_table)?;
        }
        let busiest = ranks.iter().max_by_key(|rank| rank.activity.seconds)?;
        let output_at = ranks.iter().map(|rank| rank.activity.at).max()?;
        let silent_ms = if let Some(stated_at) = &mut self.stated_at {
            self.files.poll(attempts, busiest.token, now);
            *stated_at = self.files.progress_at.max(*stated_at);
            self.files.checked_at.saturating_sub(*stated_at)
        } else {
            let writes = self.ranks.values().filter_map(|rank| rank.last_write.as_ref());
            now.saturating_sub(writes.map(|(at, _)| *at).fold(output_at, u64::max))
        };
        Some(PartActivity {
            token: busiest.token,
            ranks: ranks.len() as u32,
            silent_ms,
            output_silent_ms: Some(now.saturating_sub(output_at.max(self.stated_at.unwrap_or(0)))),
            active_seconds: busiest.activity.seconds,
            longest_pause_ms: busiest.activity.longest_pause_ms,
            ..Default::default()
        })
    }

    fn sample_rank(&mut self, rank: &mut TrackedRank, process_table: &ProcessTable) -> Option<()> {
        let state = match self.ranks.entry(rank.rank) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => {
                let rule = ProgressRule::load(&rank.dir).ok()?;
                new.insert(RankState { rule, counters: BTreeSet::new(), last_write: None, output_at: 0 })
            }
        };
        if state.output_at != rank.activity.at {
            self.relayed_at = self.relayed_at.max(rank.activity.at);
        }
        let processes = writes::working_processes(process_table, rank.shim_pid);
        let counters = writes::counters(&processes);
        if let Some(write) = counters.difference(&state.counters).find(|counter| counter.value > 0) {
            state.last_write = Some((boot_ms(), write.clone()));
            if matches!(write.target, Target::Redirected { .. } | Target::Filter) {
                rank.activity.at = boot_ms();
                let _ = ControlPage::record_output(&rank.dir, rank.activity.at);
            }
        }
        if let Some(rule) = &state.rule {
            self.stated_at = self.stated_at.max(Some(rank.matched_at));
            if let Some(main) = processes.first() {
                self.files.add(rule, main.pid, counters.iter());
            }
        }
        (state.counters, state.output_at) = (counters, rank.activity.at);
        Some(())
    }

    /// What last reset the timer, by rank.
    pub fn sources(&self, now: u64) -> impl Iterator<Item = (u32, RankProgress)> {
        self.ranks.iter().filter_map(move |(rank, state)| {
            if let Some(at) = self.stated_at {
                return Some((*rank, RankProgress { age_ms: now.saturating_sub(at), ..Default::default() }));
            }
            let (at, write) = state.last_write.as_ref().filter(|(at, _)| *at >= self.relayed_at + MIN_WRITE_LEAD_MS)?;
            let file = match &write.target {
                Target::Redirected { file, .. } | Target::File(file) => file.display().to_string(),
                Target::Filter => "a pipe".to_owned(),
                Target::Unknown => String::new(),
            };
            Some((*rank, RankProgress { age_ms: now.saturating_sub(*at), process: write.process.clone(), file }))
        })
    }
}
