//! Deployments that fail, hang or find no room.

use super::*;
use crate::leader::services::gaps::HOLD_MS;
use crate::leader::services::scaler::HEAD_START_MS;

impl Lab {
    /// Generation 1 has worked and scaled to zero, and generation 2 is deployed.
    fn redeployed(nodes: &[u8], next: DeployService) -> Self {
        let mut lab = Self::warm(nodes, deployment(0, 1));
        assert_eq!(lab.after(KEEP_WARM_MS), []);
        assert_eq!(lab.world.deploy(next), None);
        lab
    }

    fn generations(&self) -> Vec<u32> {
        self.world.llm().instances.values().map(|instance| instance.generation).collect()
    }

    fn newest(&self) -> JobId {
        self.world.llm().last_instance.unwrap()
    }
}

#[test]
fn retrying_a_failed_generation_never_takes_the_only_gpu_from_the_fallback() {
    let mut lab = Lab::redeployed(&[1], deployment(0, 1));
    assert_eq!((lab.request(1), lab.generations()), (vec![Starting], vec![2]));
    lab.world.exit_instance(SECOND, 1);
    assert!(!lab.refuses());
    for _ in 0..2 {
        assert_eq!((lab.after(60_000), lab.generations()), (vec![Starting], vec![1]));
        assert_eq!(lab.ready(lab.newest()), [Ready, Pending]);
        lab.request(0);
        assert_eq!((lab.after(KEEP_WARM_MS), lab.status()), (vec![], (ServicePhase::Failed, None)));
        lab.request(1);
    }
}

#[test]
fn the_previous_generation_serves_demand_until_the_failed_one_becomes_ready() {
    let mut lab = Lab::redeployed(&[4], deployment(0, 2));
    lab.request(1);
    lab.world.exit_instance(SECOND, 1);
    assert_eq!(lab.request(16), [Starting; 2]);
    lab.ready(JobId(3));
    lab.ready(JobId(4));
    assert_eq!((lab.after(2_000), lab.generations()), (vec![Ready, Ready, Starting], vec![1, 1, 2]));
    lab.ready(lab.newest());
    assert_eq!((lab.ready(lab.newest()), lab.generations()), (vec![Ready; 2], vec![2, 2]));
    assert_eq!(lab.world.state.failed_deployment(lab.world.llm()), None);
}

#[test]
fn a_failed_recreation_brings_the_previous_generation_back() {
    let mut lab = Lab::warm(&[1], deployment(1, 1));
    let mut deploy = deployment(1, 1);
    deploy.settings.recreate = true;
    lab.world.deploy(deploy);
    lab.after(0);
    assert_eq!((lab.after(HOLD_MS), lab.generations()), (vec![Starting], vec![2]));
    lab.world.exit_instance(SECOND, 1);
    assert_eq!((lab.after(0), lab.generations()), (vec![Starting], vec![1]));
}

#[test]
fn the_previous_generation_starts_if_the_new_one_hangs_or_cannot_be_placed() {
    let mut lab = Lab::redeployed(&[2], deployment(0, 1));
    lab.request(1);
    assert_eq!(lab.after(HEAD_START_MS - 1), [Starting]);
    assert_eq!((lab.after(1), lab.generations()), (vec![Starting; 2], vec![2, 1]));
    assert_eq!(lab.ready(SECOND), [Ready], "it was only slow");

    let mut large = deployment(0, 1);
    large.template.spec.shape = gpus(2);
    let mut lab = Lab::redeployed(&[2], large);
    lab.start(lasting(gpus(1), 2 * HOUR_MS));
    assert_eq!((lab.request(1), lab.generations()), (vec![Pending, Starting], vec![2, 1]));
    assert!(!lab.refuses());
}

#[test]
fn a_generation_is_still_retried_if_the_previous_one_fails_too() {
    let mut lab = Lab::redeployed(&[2], deployment(0, 1));
    lab.request(1);
    for _ in 0..2 {
        lab.world.exit_instance(lab.newest(), 1);
        lab.after(0);
    }
    assert!(lab.refuses());
    assert_eq!((lab.after(2_000), lab.generations()), (vec![Starting; 2], vec![1, 2]));
}

#[test]
fn a_deployment_that_starts_now_gets_one_instance_without_any_request() {
    let awaited = || DeployService { starts_now: true, ..deployment(0, 4) };
    let mut lab = Lab::new(&[4], awaited());
    assert_eq!(lab.after(0), [Starting]);
    assert_eq!(lab.ready(FIRST), [Ready]);
    assert_eq!(lab.after(KEEP_WARM_MS), []);
    lab.world.deploy(awaited());
    lab.after(0);
    assert_eq!(lab.after(HOLD_MS), [Starting], "nobody needs the previous generation");
    lab.world.exit_instance(SECOND, 1);
    assert_eq!(lab.after(60_000), []);
}

#[test]
fn a_hung_generation_yields_the_only_gpu_to_the_previous_one() {
    let mut lab = Lab::redeployed(&[1], deployment(0, 1));
    lab.request(1);
    lab.after(HOLD_MS);
    assert_eq!((lab.generations(), lab.world.state.failed_deployment(lab.world.llm())), (vec![2, 1], None));
    lab.after(2 * HOLD_MS);
    assert!(lab.world.state.failed_deployment(lab.world.llm()).is_some());
    assert_eq!((lab.after(0), lab.generations()), (vec![Starting], vec![1]));
}

#[test]
fn no_fallback_starts_while_the_new_generation_waits_for_the_only_gpu() {
    let mut lab = Lab::redeployed(&[1], deployment(0, 1));
    lab.start(one_gpu());
    lab.request(1);
    assert_eq!((lab.after(HOLD_MS - 1), lab.generations()), (vec![Pending], vec![2]));
}

#[test]
fn a_generation_that_hangs_until_scale_down_counts_as_failed() {
    for (keep_warm_ms, has_failed) in [(2 * HOLD_MS, true), (2 * HEAD_START_MS, false)] {
        let mut deploy = deployment(0, 1);
        deploy.settings.keep_warm_ms = keep_warm_ms;
        let mut lab = Lab::redeployed(&[2], deploy);
        lab.request(1);
        lab.request(0);
        assert_eq!(lab.after(keep_warm_ms), []);
        assert_eq!(lab.world.state.failed_deployment(lab.world.llm()).is_some(), has_failed);
        assert_eq!((lab.request(1), lab.generations()), (vec![Starting], vec![if has_failed { 1 } else { 2 }]));
    }
}
