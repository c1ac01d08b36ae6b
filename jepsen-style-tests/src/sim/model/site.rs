//! The site's configuration for a seed's features, and what its operators change during a run.

use statemachine::Command;
use statemachine::command::{ApplySite, SetPolicy, SetPriority, SetTenant, Site};
use statemachine::record::{Attribute, Bounds, Cap, Criterion, Quantity, Rule, Scope};
use statemachine::record::{GpuSharing, IdleMode, IdlePolicy, IdlePolicyChange, Partition, UploadLimits};
use statemachine::settings::{OrderBy, UNLIMITED_LEASE_TTL_MS};

use super::submissions::{PREEMPTIBLE, URGENT, priority_of};
use crate::sim::features::Feature;
use crate::sim::random::Rng;
use crate::sim::setup::Setup;

/// `speech` is a child of `lab`. `default` has no limits.
pub const TEAMS: [&str; 4] = ["default", "vision", "lab", "speech"];
pub const USERS: [&str; 4] = ["user", "ann", "bob", "eve"];
pub const LICENSE: &str = "solver";
pub const OWNED_PARTITION: &str = "owned";
pub const OWNED_RACK: &str = "r0";
pub const BATCH_RULE: &str = "batch";
pub const GPU_RULE: &str = "gpus";

/// Commands with their times in ms. Those at time 0 must be applied in order.
pub fn commands(setup: &Setup) -> Vec<(u64, Command)> {
    if setup.features.is_empty() {
        return Vec::new();
    }
    let rng = &mut Rng::new(setup.seed, 8);
    let mut all: Vec<_> = TEAMS[1..].iter().map(|name| (0, Command::SetTenant(new_tenant(rng, setup, name)))).collect();
    // The lists count once a fault has given the cluster its first role.
    let members = Some(USERS.map(str::to_owned).to_vec());
    all.push((
        0,
        Command::SetTenant(Box::new(SetTenant { name: TEAMS[0].to_owned(), members, ..SetTenant::default() })),
    ));
    all.push((0, Command::SetLicense { name: LICENSE.to_owned(), count: 4 }));
    all.push((0, Command::SetPolicy(Box::new(initial_policy(rng, setup)))));
    // Guarantees and limits name a GPU type, which a node must have reported.
    all.extend(TEAMS[1..].iter().zip(0..).map(|(name, nth)| (1_200 + 50 * nth, quotas(rng, setup, name))));
    if setup.has(Feature::PolicyChanges) {
        // Only a tenant without jobs can be removed.
        all.extend(rng.chance(200).then(|| (600, Command::RemoveTenant { name: TEAMS[1].to_owned() })));
        all.extend(rng.chance(200).then(|| (600, Command::RemovePriority { name: URGENT.to_owned() })));
        all.extend((0..10).map(|_| (rng.range(1_500, setup.busy_ms), change(rng, setup))));
    }
    if setup.has(Feature::AccessRules) {
        let rng = &mut Rng::new(setup.seed, 9);
        all.extend(TEAMS[1..].iter().map(|name| (1_400, user_rules(rng, name))));
        // The default comes first, or the owned partition could be it, and then close on the jobs in it.
        all.extend([(0, default_partition()), (1_400, owned_partition(rng)), (1_400, open_partition(rng))]);
        // The rules change while jobs wait and run.
        for _ in 0..4 {
            let team = rng.pick(&TEAMS[1..]);
            let command = if rng.chance(500) { user_rules(rng, team) } else { owned_partition(rng) };
            all.push((rng.range(1_500, setup.busy_ms), command));
        }
        let rng = &mut Rng::new(setup.seed, 19);
        all.push((1_400, site_rules(rng)));
        all.push((rng.range(1_500, setup.busy_ms), site_rules(rng)));
    }
    all
}

fn user_rules(rng: &mut Rng, name: &str) -> Command {
    Command::SetTenant(Box::new(SetTenant {
        name: name.to_owned(),
        default_for: Some(vec![rng.pick(&USERS).to_owned()]),
        limit_gpus_per_user: Some(rng.pick(&[None, Some(2), Some(8), Some(16)])),
        limit_jobs_per_user: Some(rng.pick(&[None, None, Some(2), Some(4)])),
        ..SetTenant::default()
    }))
}

/// Caps the GPUs of each user's batch jobs, and the jobs of all users that have GPUs.
fn site_rules(rng: &mut Rng) -> Command {
    let per_user = Cap { gpus: Some(rng.pick(&[8, 16, 64])), ..Cap::default() };
    let batch = Rule {
        name: BATCH_RULE.to_owned(),
        unless: vec![Criterion::OneOf(Attribute::Kind, vec!["service".to_owned()])],
        caps: [(Scope::PerUser, per_user)].into(),
        ..Rule::default()
    };
    let total = Cap { jobs: Some(rng.pick(&[4, 8, 64])), ..Cap::default() };
    let with_gpus = Rule {
        name: GPU_RULE.to_owned(),
        when: vec![Criterion::Within(Quantity::Gpus, Bounds { least: 1, most: u64::MAX })],
        caps: [(Scope::Total, total)].into(),
        ..Rule::default()
    };
    let site = Site { rules: Some(vec![batch, with_gpus]), ..Site::default() };
    Command::ApplySite(Box::new(ApplySite { site, ..ApplySite::default() }))
}

/// Gives the first rack to one tenant, or occasionally to all.
fn owned_partition(rng: &mut Rng) -> Command {
    let tenants = rng.chance(850).then(|| rng.pick(&TEAMS[1..]).to_owned()).into_iter().collect();
    let constraint = format!("rack={OWNED_RACK}").parse().unwrap_or_default();
    let partition = Some(Partition { constraint, tenants, ..Partition::default() });
    Command::SetPartition { name: OWNED_PARTITION.to_owned(), partition }
}

fn default_partition() -> Command {
    let partition = Some(Partition { is_default: true, ..Partition::default() });
    Command::SetPartition { name: "main".to_owned(), partition }
}

/// A partition of all nodes, or of the other racks. Neither opens the owned rack.
fn open_partition(rng: &mut Rng) -> Command {
    let constraint = if rng.chance(500) { String::new() } else { format!("rack!={OWNED_RACK}") };
    let partition = Partition {
        constraint: constraint.parse().unwrap_or_default(),
        default_limit_ms: 3_600_000,
        max_limit_ms: 7_200_000,
        ..Partition::default()
    };
    Command::SetPartition { name: "open".to_owned(), partition: Some(partition) }
}

fn new_tenant(rng: &mut Rng, setup: &Setup, name: &str) -> Box<SetTenant> {
    Box::new(SetTenant {
        name: name.to_owned(),
        create: true,
        members: Some(USERS.map(str::to_owned).to_vec()),
        parent: (name == "speech").then(|| "lab".to_owned()),
        max_limit_ms: setup.has(Feature::MaxTimeLimits).then(|| rng.pick(&[0, 12_000, 40_000])),
        default_limit_ms: setup.has(Feature::MaxTimeLimits).then(|| rng.pick(&[0, 10_000])),
        idle: (setup.has(Feature::IdleReclaim) && rng.chance(200)).then(|| idle_policy(rng)),
        ..SetTenant::default()
    })
}

fn quotas(rng: &mut Rng, setup: &Setup, name: &str) -> Command {
    let quarter = (setup.agents * setup.gpus / 4) as u32;
    let gpus = |count| [("a100".to_owned(), count)].into();
    let mut set = SetTenant { name: name.to_owned(), weight: Some(rng.pick(&[1, 1, 3, 100])), ..SetTenant::default() };
    if setup.has(Feature::Guarantees) {
        set.guaranteed = Some(gpus(if name == "lab" { 2 * quarter } else { rng.pick(&[2, quarter, quarter]) }));
        set.may_borrow = Some(rng.chance(850));
    }
    if setup.has(Feature::TenantLimits) {
        match rng.below(6) {
            0 => set.limit_gpus = Some(Some(rng.pick(&[0, 4, 2 * quarter]))),
            1 => set.limit_by_type = Some(gpus(rng.pick(&[4, 2 * quarter]))),
            2 => set.limit_cores = Some(Some(rng.pick(&[48, 256]))),
            3 => set.limit_mem_mib = Some(Some(1 << 20)),
            4 => set.max_pending = Some(rng.pick(&[1, 20])),
            _ => set.max_pending_per_user = Some(rng.pick(&[1, 10])),
        }
    }
    if setup.has(Feature::Budgets) {
        set.budget_gpu_ms = Some(rng.pick(&[None, Some(0), Some(60_000), Some(400_000), Some(3_600_000)]));
    }
    Command::SetTenant(Box::new(set))
}

fn idle_policy(rng: &mut Rng) -> Box<IdlePolicyChange> {
    let set = IdlePolicy {
        mode: Some(if rng.chance(800) { IdleMode::Preempt } else { rng.pick(&IdleMode::ALL) }),
        window_ms: Some(10_000),
        grace_ms: Some(10_000),
        threshold_pct: Some(rng.pick(&[1, 50])),
        exempt_classes: None,
    };
    Box::new(IdlePolicyChange { reset: rng.chance(500), set })
}

fn initial_policy(rng: &mut Rng, setup: &Setup) -> SetPolicy {
    let tiny_quota = UploadLimits { quota_mib: 2, ..UploadLimits::default() };
    SetPolicy {
        idle: setup.has(Feature::IdleReclaim).then(|| idle_policy(rng)),
        stall_timeout_ms: setup.has(Feature::Stalls).then(|| rng.pick(&[0, 8_000])),
        stall_startup_ms: setup.has(Feature::Stalls).then(|| rng.pick(&[0, 10_000])),
        preempt_grace_ms: setup.has(Feature::LongGrace).then(|| rng.pick(&[0, 1_000, 10_000])),
        lease_ms: setup.has(Feature::UnlimitedLeases).then_some(UNLIMITED_LEASE_TTL_MS),
        uploads: (setup.has(Feature::Uploads) && rng.chance(300)).then_some(tiny_quota),
        checkpoint_size_mib: setup.has(Feature::Snapshots).then(|| rng.pick(&[2, 1_000, 1_000])),
        checkpoint_quota_mib: setup.has(Feature::Snapshots).then(|| rng.pick(&[4, 1_000, 1_000])),
        ..SetPolicy::default()
    }
}

/// The state machine may refuse it.
fn change(rng: &mut Rng, setup: &Setup) -> Command {
    let (team, class) = (rng.pick(&TEAMS[1..]), rng.pick(&[PREEMPTIBLE, URGENT]));
    let mut set = SetPolicy::default();
    match rng.below(20) {
        0 => set.order = Some(rng.pick(&OrderBy::ALL)),
        1 => set.reservations = Some(rng.pick(&[0, 2, 64])),
        2 => (set.aged_after_ms, set.turn_wait_ms) = (Some(rng.pick(&[0, 60_000])), Some(rng.pick(&[0, 60_000]))),
        3 => set.min_run_ms = Some(rng.pick(&[0, 5_000, 3_600_000])),
        4 => set.preemptions = Some(rng.pick(&[0, 1, 1_000])),
        5 => set.claim_ms = Some(rng.pick(&[10_000, 3_600_000])),
        6 => (set.turn_gpu_ms, set.turn_run_ms) = (Some(rng.pick(&[0, 1, 60_000])), Some(rng.pick(&[2_000, 10_000]))),
        7 => set.default_class = Some(class.to_owned()),
        8 => set.max_priority = Some(rng.pick(&[None, Some(0)])),
        9 => set.gpu_sharing = Some(rng.pick(&GpuSharing::ALL)),
        10 => {
            let exempt = IdlePolicy { exempt_classes: Some(vec![class.to_owned()]), ..IdlePolicy::default() };
            set.idle = Some(Box::new(IdlePolicyChange { reset: false, set: exempt }));
        }
        11 => return Command::SetLicense { name: LICENSE.to_owned(), count: rng.pick(&[0, 1, 8]) },
        12 => return Command::RemoveTenant { name: team.to_owned() },
        13 => return Command::RemovePriority { name: class.to_owned() },
        14 => {
            let (tenants, preemptible) = (vec![team.to_owned()], rng.chance(500));
            return Command::SetPriority(SetPriority {
                create: rng.chance(200),
                tenants,
                preemptible,
                ..priority_of(class)
            });
        }
        15 => {
            let (name, default_class) = (team.to_owned(), Some(class.to_owned()));
            return Command::SetTenant(Box::new(SetTenant { name, default_class, ..SetTenant::default() }));
        }
        _ => return quotas(rng, setup, team),
    }
    Command::SetPolicy(Box::new(set))
}
