//! Devices of nodes beside their GPUs, and licenses of the cluster.

use scheduling::explain::infeasibility;
use scheduling::plan::Cache;
use scheduling::{Start, why};
use statemachine::record::Counts;
use statemachine::spec::Shape;
use statemachine::{Command, JobId, TaskKey};

use crate::site::{Site, cpu_only, on_nodes, with_device};

const HOUR_MS: u64 = 3_600_000;

fn wants(of: &str, count: u32) -> Shape {
    with_device(on_nodes(1).gpus(0), of, count)
}

fn submit(site: &mut Site, shape: Shape, priority: i32, limit_ms: u64) -> JobId {
    site.submit_limited("default", shape, priority, &[], limit_ms)
}

fn placed(site: &Site) -> Vec<JobId> {
    site.plan().places.iter().map(|place| place.task.job).collect()
}

#[test]
fn why_names_the_holder_of_a_busy_device() {
    let mut site = Site::default();
    site.join("n1", cpu_only());
    site.join_having("n2", cpu_only(), &[("fpga", 0b11)]);
    let first = submit(&mut site, wants("fpga", 2), 0, HOUR_MS);
    let token = site.start()[0];
    let second = submit(&mut site, wants("fpga", 1), 0, HOUR_MS);
    assert!(placed(&site).is_empty());
    let report = why(&site.state, &mut Cache::default(), TaskKey::only(second), &site.silent_nodes).expect("it waits");
    let reason = "needs 1 fpga on one node (1 of 2 nodes eligible); the best candidate, n2, has 0 fpga free";
    assert_eq!((report.reason.code(), report.reason.to_string().as_str()), ("DEVICES_BUSY", reason));
    let holders: Vec<(JobId, &Counts)> = report.holders.iter().map(|holder| (holder.job, &holder.devices)).collect();
    assert_eq!(holders, [(first, &Counts::from([("fpga".to_owned(), 2)]))]);
    assert!(matches!(report.latest, Start::At(_)), "{:?}", report.latest);
    site.finish(token);
    assert_eq!(placed(&site), [second]);
}

#[test]
fn jobs_that_need_no_device_prefer_nodes_without_devices() {
    let mut site = Site::default();
    site.join_having("n1", cpu_only(), &[("fpga", 0b1)]);
    site.join("n2", cpu_only());
    let plain = submit(&mut site, on_nodes(1).gpus(0), 0, 0);
    let plan = site.plan();
    assert_eq!(site.placed(&plan, plain), Some(vec![("n2".to_owned(), Vec::new())]));
}

#[test]
fn a_job_prefers_the_node_with_free_linked_devices() {
    let mut site = Site::default();
    let small = site.join_linked("n1", cpu_only(), 0b0111, &[0b0101]);
    let large = site.join_linked("n2", cpu_only(), 0b1111, &[0b1110]);
    for count in [3, 2, 1] {
        submit(&mut site, wants("fpga", count), 0, 0);
    }
    let plan = site.plan();
    let parts = plan.places.iter().flat_map(|place| &place.parts);
    let given: Vec<_> = parts.map(|part| (part.node, part.devices.of_type("fpga"))).collect();
    assert_eq!(given, [(large, 0b1110), (small, 0b0101), (small, 0b0010)]);
}

#[test]
fn licenses_are_reserved_for_the_first_job_that_waits_for_them() {
    let mut site = Site::default();
    site.join("n1", cpu_only());
    site.command(Command::SetLicense { name: "solver".into(), count: 3 });
    submit(&mut site, wants("solver", 2), 0, HOUR_MS);
    let token = site.start()[0];
    let large = submit(&mut site, wants("solver", 3), 2, HOUR_MS);
    let long = submit(&mut site, wants("solver", 1), 1, 2 * HOUR_MS);
    let short = submit(&mut site, wants("solver", 1), 0, HOUR_MS / 2);
    assert_eq!(placed(&site), [short]);
    assert_eq!(site.reason(large).to_string(), "needs 3 of license solver; 1 of 3 are free");
    let kept = format!("needs 1 of license solver; 1 of 3 are free, but reserved for job {large}");
    assert_eq!(site.reason(long).to_string(), kept);
    let report = why(&site.state, &mut Cache::default(), TaskKey::only(large), &site.silent_nodes).expect("it waits");
    assert_eq!(report.holders[0].devices, Counts::from([("solver".to_owned(), 2)]));
    assert!(matches!(report.latest, Start::At(_)), "{:?}", report.latest);
    site.finish(token);
    assert_eq!(placed(&site), [large]);
}

#[test]
fn a_job_needing_more_devices_or_licenses_than_exist_is_infeasible() {
    let mut site = Site::default();
    site.join_having("n1", cpu_only(), &[("fpga", 0b11)]);
    site.command(Command::SetLicense { name: "solver".into(), count: 3 });
    for (shape, reason) in [
        (wants("fpga", 3), "needs 3 fpga on one node; 0 nodes have that many"),
        (wants("solver", 4), "needs 4 of license solver; the cluster has 3"),
    ] {
        let job = submit(&mut site, shape, 0, 0);
        assert_eq!(site.reason(job).to_string(), reason);
        let record = site.state.jobs.get(&job).expect("it waits").value.clone();
        let report = infeasibility(&site.state, &mut Cache::default(), &record).expect("it can't run");
        assert_eq!(report.to_string(), reason);
    }
}
