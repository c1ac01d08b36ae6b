//! The synthetic lab. All times are in minutes.

use crate::rng::Rng;

pub const HOUR: u64 = 60;
pub const DAY: u64 = 24 * HOUR;
pub const DAYS: u64 = 7;
pub const NODES: usize = 4;
pub const GPUS_PER_NODE: u32 = 8;
/// The percentage of the jobs that each team submits.
pub const TEAM_PCT: [u64; 4] = [40, 20, 20, 20];
/// An equal part of the week's capacity.
pub const BUDGET_GPU_HOURS: u64 = NODES as u64 * GPUS_PER_NODE as u64 * DAYS * 24 / TEAM_PCT.len() as u64;
pub const CHECKPOINT_INTERVAL: u64 = HOUR;
pub const STALL_TIMEOUT: u64 = 10;
/// How long a user takes to notice a hung or held job.
pub const REACTION_TIME: u64 = 4 * HOUR;
pub const SLOW_START: u64 = 90;
pub const SHARED_SPEED_PCT: u64 = 80;
const DAYTIME_PCT: u64 = 80;
const HANG_PCT: u64 = 10;
const SLOW_START_PCT: u64 = 5;
const LEFT_OPEN_PCT: u64 = 30;

#[derive(Clone, Copy)]
pub struct Job {
    pub submit: u64,
    pub team: usize,
    pub nodes: u32,
    /// Per node.
    pub gpus: u32,
    /// What it keeps busy while it works, in thousandths of a GPU.
    pub need_milli: u64,
    pub work: u64,
    pub limit: u64,
    pub problem: Option<Problem>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Problem {
    /// Once, after this much work.
    HangsAt(u64),
    /// Each attempt begins with a CPU-only phase.
    SlowStart,
    /// It stays until its time limit.
    LeftOpen,
}

#[derive(Clone, Copy)]
enum Kind {
    Training { nodes: u32, gpus: u32 },
    Small,
    Notebook,
}

/// The number of jobs of each kind, and their minimum and maximum hours of work.
const MIX: [(usize, Kind, u64, u64); 5] = [
    (4, Kind::Training { nodes: 2, gpus: 8 }, 6, 24),
    (45, Kind::Training { nodes: 1, gpus: 4 }, 2, 16),
    (150, Kind::Training { nodes: 1, gpus: 1 }, 1, 8),
    (200, Kind::Small, 1, 3),
    (60, Kind::Notebook, 1, 4),
];

pub fn assumptions() -> Vec<String> {
    let mix = MIX.map(|(count, kind, min, max)| {
        let kind = match kind {
            Kind::Training { nodes, gpus } => format!("{}-GPU training jobs", nodes * gpus),
            Kind::Small => "jobs that need 0.25 GPU".to_owned(),
            Kind::Notebook => "1-GPU notebooks".to_owned(),
        };
        format!("{count} {kind} ({min}-{max} h)")
    });
    let reaction = REACTION_TIME / HOUR;
    vec![
        format!(
            "{NODES} nodes of {GPUS_PER_NODE} GPUs run for {DAYS} days, starting empty. Starts and stops take no time."
        ),
        format!("{}.", mix.join(", ")),
        format!(
            "{DAYTIME_PCT}% of the jobs arrive between 09:00 and 18:00, the rest at any time, however long the queue is."
        ),
        "Time limits are twice the run time, and 24 h for notebooks.".to_owned(),
        format!(
            "{HANG_PCT}% of the multi-GPU jobs hang once. They resume from a checkpoint (every {CHECKPOINT_INTERVAL} min) \
             after {reaction} h, at their time limit, or after a stall timeout of {STALL_TIMEOUT} min."
        ),
        format!("{LEFT_OPEN_PCT}% of the notebooks are left open. Idle reclaim has its default settings."),
        format!(
            "{SLOW_START_PCT}% of the 1-GPU training jobs begin with {SLOW_START} min on the CPU. If reclaimed (HARMFUL), \
             they are released after {reaction} h and start over."
        ),
        format!(
            "Teams submit {} of the jobs. With budgets, each has {BUDGET_GPU_HOURS} GPU hours.",
            TEAM_PCT.map(|pct| format!("{pct}%")).join(", ")
        ),
        format!(
            "A job runs at {SHARED_SPEED_PCT}% speed on a share. On a whole GPU, what it does not need counts as idle."
        ),
        "Waits include held jobs, and jobs that are still queued when the week ends.".to_owned(),
    ]
}

/// The week's jobs in order of submission.
pub fn generate(seed: u64) -> Vec<Job> {
    let mut rng = Rng::new(seed);
    let mut below = |bound: u64| rng.below(bound as usize) as u64;
    let mut jobs = Vec::new();
    for (count, kind, min, max) in MIX {
        for _ in 0..count {
            let time_of_day = if below(100) < DAYTIME_PCT { 9 * HOUR + below(9 * HOUR) } else { below(DAY) };
            let submit = below(DAYS) * DAY + time_of_day;
            let draw = below(100);
            let team = (1..TEAM_PCT.len()).filter(|team| TEAM_PCT[..*team].iter().sum::<u64>() <= draw).count();
            let work = min * HOUR + below((max - min) * HOUR);
            let job = Job { submit, team, nodes: 1, gpus: 1, need_milli: 1_000, work, limit: 2 * work, problem: None };
            let luck = below(100);
            jobs.push(match kind {
                Kind::Training { nodes: 1, gpus: 1 } if luck < SLOW_START_PCT => {
                    Job { limit: 2 * (SLOW_START + work), problem: Some(Problem::SlowStart), ..job }
                }
                Kind::Training { nodes, gpus } => {
                    let problem = (nodes * gpus > 1 && luck < HANG_PCT).then(|| Problem::HangsAt(below(work)));
                    Job { nodes, gpus, need_milli: u64::from(nodes * gpus) * 1_000, problem, ..job }
                }
                Kind::Small => Job { need_milli: 250, ..job },
                Kind::Notebook => {
                    Job { limit: DAY, problem: (luck < LEFT_OPEN_PCT).then_some(Problem::LeftOpen), ..job }
                }
            });
        }
    }
    jobs.sort_by_key(|job| job.submit);
    jobs
}
