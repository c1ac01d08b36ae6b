//! The policies by name: which waiting jobs start, and on which nodes.

use crate::placement::score::Score;

/// Which waiting jobs of a pool start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Queue {
    /// In order of arrival; stops at the first job that does not fit.
    Fifo,
    /// In order of arrival; skips what does not fit.
    FifoSkip,
    /// In order of arrival. The first `depth` jobs that don't fit get planned starts, and later jobs start only if they
    /// delay none of them.
    Easy { depth: usize },
    /// As `Easy` with one planned start, but highest response ratio first, by predicted run times.
    ResponseRatio,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scheduler {
    /// `scheduling::plan`, which also chooses the nodes.
    Planner,
    Baseline(Queue, Score),
}

/// A named scheduler.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Policy {
    pub name: &'static str,
    pub scheduler: Scheduler,
    pub about: &'static str,
}

const fn baseline(name: &'static str, queue: Queue, score: Score, about: &'static str) -> Policy {
    Policy { name, scheduler: Scheduler::Baseline(queue, score), about }
}

impl Policy {
    pub const ALL: [Policy; 11] = [
        Policy { name: "default", scheduler: Scheduler::Planner, about: "the Ares scheduler" },
        baseline(
            "ratio",
            Queue::ResponseRatio,
            Score::BestFit,
            "response ratio from learned run times, backfill with one reservation; best fit",
        ),
        baseline("easy", Queue::Easy { depth: 1 }, Score::BestFit, "FIFO, backfill with one reservation; best fit"),
        baseline("fifo", Queue::Fifo, Score::BestFit, "FIFO, stops at the first job that does not fit; best fit"),
        baseline("fifo-skip", Queue::FifoSkip, Score::BestFit, "FIFO, skips jobs that do not fit; best fit"),
        baseline("first-fit", Queue::FifoSkip, Score::First, "fifo-skip; first node that fits"),
        baseline("random", Queue::FifoSkip, Score::Random, "fifo-skip; random node that fits"),
        baseline("best-fit", Queue::FifoSkip, Score::BestFit, "fifo-skip; node with the fewest cores and GPUs left"),
        baseline(
            "gpu-packing",
            Queue::FifoSkip,
            Score::GpuPacking,
            "fifo-skip; prefers shared GPUs, then nodes in use",
        ),
        baseline("gpu-clustering", Queue::FifoSkip, Score::GpuClustering, "fifo-skip; groups jobs of the same size"),
        baseline("fgd", Queue::FifoSkip, Score::Fgd, "fifo-skip; fragmentation gradient descent (ATC '23)"),
    ];

    pub fn by_name(name: &str) -> Option<Policy> {
        Self::ALL.iter().find(|policy| policy.name == name).copied()
    }
}
