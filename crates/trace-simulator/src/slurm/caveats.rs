//! Information that a log lacks about a job, and how the comparison handles that.

use std::collections::BTreeMap;

/// How jobs with incomplete information are treated.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Treatment {
    /// They are not replayed.
    LeftOut,
    /// They are replayed, but their waits are not compared.
    NotCompared,
    /// They are replayed and compared, under an assumption.
    Assumed,
}

/// One kind of missing information.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Caveat {
    Unreadable,
    CutOff,
    StillWaiting,
    NeverStarted,
    NoMachine,
    Begun,
    KeptBack,
    Later,
    Unfinished,
    NoLimit,
    Features,
    StartedAgain,
    Interrupted,
    Components,
    Shares,
}

impl Caveat {
    /// The caveat's name in the documentation, and the description that follows the job count.
    const fn name_and_description(self) -> (&'static str, &'static str) {
        match self {
            Caveat::Unreadable => ("unreadable", "rows can't be read"),
            Caveat::CutOff => ("cut_off", "row is incomplete because the file is truncated"),
            Caveat::StillWaiting => {
                ("still_waiting", "jobs were still pending when the log was saved, so their run time is unknown")
            }
            Caveat::NeverStarted => ("never_started", "jobs ended before they started"),
            Caveat::NoMachine => ("no_machine", "jobs ask for more than the machines of their partition have"),
            Caveat::Begun => ("begun", "jobs ran before the log begins; they stay where they were until they end"),
            Caveat::KeptBack => (
                "kept_back",
                "jobs waited for a limit, a reservation or a licence, not for nodes; Ares starts them no earlier \
                 than Slurm did",
            ),
            Caveat::Later => (
                "later",
                "jobs waited for a dependency, a begin time or a release; their wait counts from when they \
                 became eligible",
            ),
            Caveat::Unfinished => (
                "unfinished",
                "jobs were still running when the log was saved; they are assumed to use their whole time \
                     limit",
            ),
            Caveat::NoLimit => {
                ("no_limit", "jobs have no time limit, or a partition's limit that the log does not record")
            }
            Caveat::Features => (
                "features",
                "jobs request features or GPU types that the node list lacks; they may use any node of their \
                 partition",
            ),
            Caveat::StartedAgain => {
                ("started_again", "jobs are further attempts after a requeue; each counts as a job")
            }
            Caveat::Interrupted => (
                "interrupted",
                "jobs ended by node failure or preemption; the simulation keeps their run time and outcome",
            ),
            Caveat::Components => ("components", "jobs are components of a heterogeneous job; each starts by itself"),
            Caveat::Shares => ("shares", "jobs have shares of GPUs (gres/shard, gres/mps), which count as no GPU"),
        }
    }

    pub fn name(self) -> &'static str {
        self.name_and_description().0
    }

    pub fn about(self) -> &'static str {
        self.name_and_description().1
    }

    pub fn treatment(self) -> Treatment {
        match self {
            Caveat::Unreadable | Caveat::CutOff | Caveat::StillWaiting | Caveat::NeverStarted | Caveat::NoMachine => {
                Treatment::LeftOut
            }
            Caveat::Begun | Caveat::KeptBack => Treatment::NotCompared,
            _ => Treatment::Assumed,
        }
    }
}

/// The number of jobs with each caveat. A job may have several.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Caveats {
    counts: BTreeMap<Caveat, u64>,
    /// Job counts by Slurm's blocking reason.
    reasons: BTreeMap<String, u64>,
    /// The line and the error of the first unparsable row.
    unread: Option<(usize, String)>,
}

impl Caveats {
    pub(super) fn add(&mut self, caveat: Caveat, jobs: u64) {
        if jobs > 0 {
            *self.counts.entry(caveat).or_default() += jobs;
        }
    }

    pub(super) fn add_kept_back(&mut self, reason: &str) {
        self.add(Caveat::KeptBack, 1);
        *self.reasons.entry(reason.to_owned()).or_default() += 1;
    }

    pub(super) fn add_unread(&mut self, line: usize, why: String) {
        self.add(Caveat::Unreadable, 1);
        self.unread.get_or_insert((line, why));
    }

    /// The caveats that occur, with their job counts.
    pub fn all(&self) -> impl Iterator<Item = (Caveat, u64)> + '_ {
        self.counts.iter().map(|(caveat, jobs)| (*caveat, *jobs))
    }

    /// Slurm's most common blocking reasons, with their job counts.
    pub fn reasons(&self) -> Vec<(&str, u64)> {
        let mut reasons: Vec<(&str, u64)> =
            self.reasons.iter().map(|(reason, jobs)| (reason.as_str(), *jobs)).collect();
        reasons.sort_by_key(|(_, jobs)| std::cmp::Reverse(*jobs));
        reasons
    }

    /// The line of the first row that can't be read, and why.
    pub fn unread(&self) -> Option<(usize, &str)> {
        self.unread.as_ref().map(|(line, why)| (*line, why.as_str()))
    }
}
