//! Adds the options of a seed's features to a plain submission.

use statemachine::JobId;
use statemachine::command::SubmitJob;
use statemachine::record::{Array, Upload};
use statemachine::settings::UNLIMITED_LEASE_TTL_MS;
use statemachine::spec::{After, AfterKind, HostResources, JobInput, JobOptions, JobSpec, StallLimits};

use super::net::EPOCH_MS;
use super::node::Script;
use super::site::{LICENSE, TEAMS, USERS};
use crate::sim::features::Feature;
use crate::sim::random::Rng;
use crate::sim::setup::Setup;

const OUTLASTS_RESTORE_MS: u64 = 70_000;

/// The share of the jobs that use a feature, in thousandths.
const USAGE: &[(Feature, u64)] = &[
    (Feature::Sweeps, 60),
    (Feature::UnlimitedLeases, 300),
    (Feature::NoRequeue, 200),
    (Feature::LongGrace, 100),
    (Feature::Budgets, 600),
    (Feature::Stalls, 500),
    (Feature::IdleReclaim, 150),
    (Feature::Uploads, 300),
    (Feature::Licenses, 80),
    (Feature::Calendar, 150),
    (Feature::Dependencies, 150),
    (Feature::Resources, 400),
    (Feature::RetryOptions, 400),
    (Feature::BrokenPrograms, 150),
    (Feature::UnevenGangs, 500),
    (Feature::BatchScripts, 400),
    (Feature::Snapshots, 300),
    (Feature::Inputs, 300),
    (Feature::Persist, 300),
];

/// Returns the user who submits it. Its dependencies name earlier submissions by their number.
pub fn add(setup: &Setup, job: &mut SubmitJob, n: usize, at_ms: u64) -> &'static str {
    let Some(mut script) = Script::parse(&job.body.argv).filter(|_| !setup.features.is_empty()) else {
        return USERS[0];
    };
    let rng = &mut Rng::new(setup.seed, 1_000 + n as u64);
    job.tenant = rng.pick(&TEAMS).to_owned();
    job.hold = rng.chance(10);
    for &(feature, permille) in USAGE {
        if rng.chance(permille) && setup.has(feature) {
            add_feature(feature, rng, (job, &mut script), n, at_ms);
        }
    }
    let is_batch_script = job.body.attached.as_ref().is_some_and(|attached| attached.slurm);
    if is_batch_script && n.is_multiple_of(5) && job.spec.doublings() == 0 && !setup.has(Feature::Upgrade) {
        job.spec.shape.host = HostResources::Whole;
    }
    // Only a job that outlives a restore and its original lease can run twice at once.
    if setup.has(Feature::LongJobs) && n.is_multiple_of(4) && job.spec.array().is_none() {
        script.run_ms = script.run_ms.max(OUTLASTS_RESTORE_MS);
    }
    job.body.argv = script.argv();
    rng.pick(&USERS)
}

fn options(spec: &mut JobSpec) -> &mut JobOptions {
    spec.terms.get_or_insert_default()
}

fn add_feature(feature: Feature, rng: &mut Rng, (job, script): (&mut SubmitJob, &mut Script), n: usize, at_ms: u64) {
    let SubmitJob { spec, body, .. } = job;
    match feature {
        Feature::Sweeps if spec.shape.nodes == 1 => {
            options(spec).array = Some(Array { ranges: vec![(0, rng.range(8, 24) as u32)], throttle: 0 });
            script.spread_ms = 3_000;
        }
        Feature::UnlimitedLeases => spec.lease_ttl_ms = UNLIMITED_LEASE_TTL_MS,
        Feature::NoRequeue => options(spec).no_requeue = true,
        Feature::LongGrace => {
            spec.kill_grace_ms = rng.pick(&[20_000, 50_000, 600_000, 6 * 3_600_000]);
            spec.lease_ttl_ms = spec.lease_ttl_ms.max(4 * spec.kill_grace_ms);
            spec.limit_ms = rng.pick(&[0, 1_000, 5_000]);
            options(spec).checkpoint_signal = rng.pick(&[0, 10]);
            (script.on_term, script.forks, script.run_ms) = (None, false, rng.range(0, 60_000));
        }
        Feature::Budgets if spec.limit_ms == 0 => spec.limit_ms = rng.range(5_000, 40_000),
        Feature::Stalls => {
            let timeout_ms = rng.pick(&[0, 5_000, 5_000, 10_000, StallLimits::OFF]);
            options(spec).stall = StallLimits { timeout_ms, startup_ms: rng.pick(&[0, 0, 15_000]) };
            spec.shape.node_selector.get_or_insert_default().activity_reports = true;
            script.hangs = rng.chance(150) && spec.kill_grace_ms < 60_000;
        }
        Feature::IdleReclaim => (script.is_idle, script.run_ms) = (true, script.run_ms.max(45_000)),
        Feature::Uploads => {
            body.upload = Some(Box::new(Upload { digest: format!("{:064x}", rng.below(3)), ..Upload::default() }));
            spec.shape.node_selector.get_or_insert_default().uploads = true;
        }
        Feature::Licenses => {
            spec.shape.node_selector.get_or_insert_default().devices.insert(LICENSE.to_owned(), rng.pick(&[1, 1, 3]));
        }
        Feature::Calendar => {
            let wall_ms = EPOCH_MS + (at_ms + rng.range(1, 30_000)) as i64;
            match rng.chance(500) {
                true => options(spec).begin_wall_ms = wall_ms,
                false => options(spec).deadline_wall_ms = wall_ms + spec.limit_ms as i64,
            }
        }
        Feature::Dependencies => {
            let kind = rng.pick(&[AfterKind::Ok, AfterKind::Any, AfterKind::NotOk]);
            options(spec).after = vec![After { kind, job: JobId(rng.below(n as u64)) }];
            if n.is_multiple_of(2) {
                body.inputs = vec![JobInput { job: JobId(0), path: "out".to_owned(), ..Default::default() }];
                spec.shape.node_selector.get_or_insert_default().inputs = true;
            }
        }
        Feature::Inputs => {
            options(spec).after = vec![After { kind: AfterKind::Ok, job: JobId(rng.below(n as u64)) }];
            body.inputs = vec![JobInput { job: JobId(0), path: "out".to_owned(), ..Default::default() }];
            spec.shape.node_selector.get_or_insert_default().inputs = true;
            script.run_ms = script.run_ms.max(if spec.array().is_some() { 0 } else { 20_000 });
        }
        Feature::Resources => {
            let shape = &mut spec.shape;
            shape.cores_per_rank = rng.pick(&[0, 1, 4, 16, 32]);
            shape.mem_mib_per_rank = rng.pick(&[0, 1, 4_096, 256 << 10]);
            shape.mix_types = rng.chance(300);
            shape.min_bandwidth_mbps = if shape.gpus() > 1 { rng.pick(&[0, 0, 1_000]) } else { 0 };
            if shape.gpus() > 1 && job.gpu_types.is_empty() && rng.chance(300) {
                shape.node_selector.get_or_insert_default().gpu_memory.min_mib = rng.pick(&[1, 20_000, 80_000]);
            }
        }
        Feature::RetryOptions => {
            spec.retry.on_exit = rng.pick(&[&[][..], &[1], &[2, 137]]).into();
            spec.retry.mult_milli = rng.pick(&[1_000, 100_000]);
            spec.retry.max_ms = rng.pick(&[1_000, 10_000]);
        }
        Feature::BrokenPrograms if rng.chance(500) => script.is_truncated = true,
        Feature::BrokenPrograms => (script.run_ms, script.code) = (1, 139),
        Feature::Snapshots => script.save_interval_ms = rng.pick(&[100, 700, 3_000]),
        Feature::Persist => {
            (body.persist, script.persists) = (".".to_owned(), true);
            spec.shape.node_selector.get_or_insert_default().persist = true;
        }
        Feature::UnevenGangs => script.node_apart_ms = 6_000,
        Feature::BatchScripts if spec.shape.ranks_per_node == 1 => {
            let attached = body.attached.get_or_insert_default();
            (attached.once, attached.slurm, script.runs_once) = (true, true, true);
        }
        _ => {}
    }
}
