//! Tests the simulator itself: its determinism, its coverage and its regression corpus.

use std::path::Path;
use std::process::Command;

use jepsen_style_tests::shrink;
use jepsen_style_tests::sim;
use jepsen_style_tests::sim::audit::versions::SHORT_OUTAGES;
use jepsen_style_tests::sim::coverage::{
    BRIEF_UNRECORDED, BUSY_DRAIN, CHILD_STARTED, CLIENT_STARTED, COLD_START, DEFAULT_RESTORED, DIRECTORY_RESTORED,
    ENDED_PINNED, GPU_SHARED, GRACE_CUT, INPUT_CAPTURED, KEY_REFUSED, NAME_FREED, NAME_KEPT, PARTIAL_REPORT,
    RESULTS_MOVED, ROLE_GAINED, ROLE_LOST, ROTATED, RUN_CONTINUED, RUN_REFUSED, RUNNING_PINNED, SECOND_COPY_DELETED,
    UNSAVED_RELEASED, VERSION_RESTORED,
};
use jepsen_style_tests::sim::faults::maintenance::ORDERLY;
use jepsen_style_tests::sim::features::Feature;
use jepsen_style_tests::sim::setup::Setup;
use jepsen_style_tests::sim::shrink::Corpus;

const SEEDS: [u64; 2] = [1, 17];

fn hash_of(seed: u64) -> u64 {
    let setup = Setup::from_seed(seed, None);
    sim::run(&setup, &sim::faults_of(&setup, &[]), false).hash
}

#[test]
fn a_seed_is_deterministic_within_and_across_processes() {
    let hash = hash_of(SEEDS[0]);
    assert_eq!(hash_of(SEEDS[0]), hash, "in the same process");
    let this = std::env::current_exe().expect("a program knows its own path");
    let subprocess_hash = || {
        let args = ["--exact", "simulation::print_the_run_hash_for_the_determinism_test", "--ignored", "--nocapture"];
        let output = Command::new(&this).args(args).output().expect("it starts");
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        text.lines().find_map(|line| line.strip_prefix("hash ").map(str::to_owned)).unwrap_or(text)
    };
    assert_eq!([subprocess_hash(), subprocess_hash()], [hash.to_string(), hash.to_string()], "in two others");
}

#[test]
#[ignore = "another test starts it"]
fn print_the_run_hash_for_the_determinism_test() {
    println!("\nhash {}", hash_of(SEEDS[0]));
}

#[test]
fn different_seeds_give_different_runs() {
    assert_ne!(hash_of(SEEDS[0]), hash_of(SEEDS[1]));
}

#[test]
fn the_regression_corpus_passes() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus");
    for (path, corpus) in shrink::kept::<Corpus>(&dir).expect("what was kept") {
        let report = corpus.run(false);
        assert_eq!(report.failure, None, "{}\n{}", path.display(), report.tail);
    }
}

#[test]
fn jobs_share_gpus_under_faults() {
    let setup = Setup::with_features(3, Some(60), [Feature::Shares].into());
    let report = sim::run(&setup, &sim::faults_of(&setup, &[]), false);
    assert_eq!(report.failure, None, "{}", report.tail);
    assert!(report.sometimes.0.contains_key(GPU_SHARED));
}

/// A seed's own faults nearly always include a crash, which turns `orderly_keeps_newest` off.
#[test]
fn planned_maintenance_loses_no_checkpoint() {
    for seed in 1..=2 {
        let setup = Setup::with_features(seed, Some(60), [Feature::Snapshots].into());
        let report = sim::run(&setup, &sim::faults_of(&setup, &ORDERLY.map(str::to_owned)), false);
        assert_eq!(report.failure, None, "seed {seed}\n{}", report.tail);
        assert!(report.sometimes.0.contains_key(VERSION_RESTORED) && report.took.len() == ORDERLY.len(), "seed {seed}");
        assert!(report.sometimes.0.contains_key(PARTIAL_REPORT), "seed {seed}");
    }
}

#[test]
fn planned_maintenance_loses_no_job_files() {
    for seed in 1..=2 {
        let setup = Setup::with_features(seed, Some(60), [Feature::Persist, Feature::Inputs].into());
        let report = sim::run(&setup, &sim::faults_of(&setup, &ORDERLY.map(str::to_owned)), false);
        assert_eq!(report.failure, None, "seed {seed}\n{}", report.tail);
        assert!(report.sometimes.0.contains_key(DIRECTORY_RESTORED), "seed {seed}");
    }
}

/// Runs seeds under these kinds of fault, until they have reached all of these conditions.
fn reach(features: &[Feature], kinds: &[&str], conditions: &[&str]) {
    let kinds: Vec<String> = kinds.iter().map(|kind| (*kind).to_owned()).collect();
    let mut missing = conditions.to_vec();
    // `ARES_TEST_SEEDS` goes on after that, since a campaign's seeds rarely have only such faults.
    let least: u64 = std::env::var("ARES_TEST_SEEDS").map_or(0, |seeds| seeds.parse().expect("a number"));
    for seed in 1..=least.max(10) {
        let setup = Setup::with_features(seed, Some(60), features.iter().copied().collect());
        let report = sim::run(&setup, &sim::faults_of(&setup, &kinds), false);
        assert_eq!(report.failure, None, "seed {seed}\n{}", report.tail);
        missing.retain(|what| !report.sometimes.0.contains_key(*what));
        if missing.is_empty() && seed >= least {
            return;
        }
    }
    panic!("never reached: {missing:?}");
}

#[test]
fn planned_maintenance_loses_no_results_and_no_pins() {
    let features = [Feature::DefaultPersist, Feature::Pins, Feature::Resubmissions, Feature::Inputs];
    let moves = [RESULTS_MOVED, BRIEF_UNRECORDED, DEFAULT_RESTORED, INPUT_CAPTURED];
    let follow_ups = [RUNNING_PINNED, ENDED_PINNED, CHILD_STARTED, RUN_CONTINUED, RUN_REFUSED];
    reach(&features, &ORDERLY, &[&moves[..], &follow_ups].concat());
}

#[test]
fn full_disks_take_no_last_copy_and_hold_unsaved_jobs() {
    let features = [Feature::Persist, Feature::DefaultPersist, Feature::Pins];
    reach(&features, &["small_disk", "retire", "drain"], &[SECOND_COPY_DELETED, UNSAVED_RELEASED]);
}

#[test]
fn short_outages_of_agents_lose_no_save() {
    for seed in 1..=3 {
        let setup = Setup::with_features(seed, Some(60), [Feature::Persist, Feature::Snapshots].into());
        let report = sim::run(&setup, &sim::faults_of(&setup, &SHORT_OUTAGES.map(str::to_owned)), false);
        assert_eq!(report.failure, None, "seed {seed}\n{}", report.tail);
        assert!(report.sometimes.0.contains_key(DIRECTORY_RESTORED), "seed {seed}");
    }
}

#[test]
fn killing_a_job_cuts_its_grace_period_short_under_faults() {
    assert!((1..=5).any(|seed| {
        let setup = Setup::with_features(seed, Some(60), [Feature::Kills].into());
        let report = sim::run(&setup, &sim::faults_of(&setup, &[]), false);
        assert_eq!(report.failure, None, "seed {seed}\n{}", report.tail);
        report.sometimes.0.contains_key(GRACE_CUT)
    }));
}

#[test]
fn simulated_services_keep_invariants_under_faults() {
    assert!((1..=5).any(|seed| {
        let setup = Setup { jobs: 30, ..Setup::with_features(seed, Some(60), [Feature::Services].into()) };
        let report = sim::run(&setup, &sim::faults_of(&setup, &[]), false);
        assert_eq!(report.failure, None, "seed {seed}\n{}", report.tail);
        [CLIENT_STARTED, COLD_START, BUSY_DRAIN].iter().all(|what| report.sometimes.0.contains_key(*what))
    }));
}

#[test]
fn role_and_key_changes_keep_invariants_under_faults() {
    let kinds = ["crash_leader", "troubled_gpu", "change_role", "lose_key", "old_disk", "rotate"].map(str::to_owned);
    let mut missing = vec![ROLE_GAINED, ROLE_LOST, NAME_KEPT, NAME_FREED, KEY_REFUSED, ROTATED];
    let mut idle = kinds.to_vec();
    for seed in 1..=10 {
        let setup = Setup { jobs: 60, ..Setup::with_features(seed, Some(60), [].into()) };
        let report = sim::run(&setup, &sim::faults_of(&setup, &kinds), false);
        assert_eq!(report.failure, None, "seed {seed}\n{}", report.tail);
        missing.retain(|what| !report.sometimes.0.contains_key(*what));
        idle.retain(|kind| !report.took.contains_key(kind.as_str()));
        if missing.is_empty() && idle.is_empty() {
            return;
        }
    }
    panic!("never reached: {missing:?}; without effect: {idle:?}");
}

#[test]
fn ten_full_clusters_do_not_overload_an_idle_partner() {
    use jepsen_style_tests::federation_sim::{Setup, Story, run};
    let herd = run(Setup::telling(Story::Herd, 1), false);
    assert_eq!(herd.failure, None);
    assert!(herd.counts["a guest started"] >= 12 && herd.counts["an offer was declined"] > 0, "{herd:?}");
}

#[test]
fn a_federation_simulation_is_deterministic() {
    use jepsen_style_tests::federation_sim::{Setup, Story, run};
    let restores = Setup::telling(Story::Restores, 1);
    assert_eq!(run(restores, false), run(restores, false));
}

#[test]
fn lent_jobs_end_once_restored_clusters_are_confirmed() {
    use jepsen_style_tests::federation_sim::{Setup, Story, run};
    for story in [Story::Restores, Story::LateJoin, Story::Death] {
        for seed in 1..=3 {
            assert_eq!(run(Setup::telling(story, seed), false).failure, None, "{story:?}, seed {seed}");
        }
    }
}

/// Without the hold, these runs overlap: see the planted bug `restore_hold_ignored`.
#[test]
fn a_restore_runs_no_job_twice_even_if_unknown_nodes_have_extended_leases() {
    for seed in 1..=2 {
        let (setup, faults) = sim::faults::restore::with_cut_off_nodes(seed);
        let report = sim::run(&setup, &faults, false);
        assert_eq!(report.failure, None, "seed {seed}\n{}", report.tail);
        assert!(report.sometimes.0.contains_key("ConfirmRestore"), "seed {seed}");
    }
}
