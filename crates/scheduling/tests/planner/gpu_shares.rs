//! Jobs that share a GPU.

use proptest::prelude::*;
use scheduling::{Cache, Limits, Reason, plan};
use statemachine::command::{SetPolicy, SetTenant};
use statemachine::record::ShareSize::{MemMib, Milli};
use statemachine::record::{GpuSharing, ShareRequest, ShareSize};
use statemachine::spec::Shape;
use statemachine::{Command, Outcome};

use crate::site::{NodeModel, Site, gpus, job_request, mock_v100, pairs};

const HOUR_MS: u64 = 3_600_000;

pub fn share(size: ShareSize) -> Shape {
    let mut shape = gpus(1);
    shape.node_selector.get_or_insert_default().gpu_share = Some(ShareRequest::new(size));
    shape
}

fn site(gpus: u8) -> Site {
    let mut site = Site::default();
    site.join("n", NodeModel { class: pairs(gpus, 2, 20_000), ..mock_v100() });
    site.urgent_and_low();
    site
}

fn set_sharing(site: &mut Site, sharing: GpuSharing) {
    site.policy(SetPolicy { gpu_sharing: Some(sharing), ..SetPolicy::default() });
}

#[track_caller]
fn assert_reason(reason: &Reason, code: &str, parts: &[&str]) {
    assert!(reason.code() == code && parts.iter().all(|part| reason.to_string().contains(part)), "{reason}");
}

#[test]
fn gpu_shares_are_packed_and_never_span_gpus() {
    let mut site = site(3);
    for shape in [share(Milli(250)), share(Milli(500)), share(Milli(600)), gpus(1)] {
        site.submit(shape, 0, &[]);
    }
    assert_eq!(site.start().len(), 4);
    let [half, huge] = [Milli(500), MemMib(40_000)].map(|size| site.submit(share(size), 0, &[]));
    assert_reason(&site.reason(half), "GPUS_BUSY", &["0.5 GPU", "0.4 free"]);
    assert_reason(&site.reason(huge), "NEVER", &["39.1 GiB", "31.7 GiB"]);
}

#[test]
fn quotas_count_fractional_gpus() {
    let mut site = site(2);
    site.tenant(SetTenant { name: "lab".into(), limit_gpus: Some(Some(1)), ..SetTenant::default() });
    let [.., last] = [300; 4].map(|milli| site.submit_for("lab", share(Milli(milli)), 0, &[]));
    assert_eq!(site.start().len(), 3);
    assert_reason(&site.reason(last), "QUOTA", &["0.9 of", "0.3 more"]);
}

#[test]
fn changing_the_gpu_sharing_policy_affects_queued_jobs() {
    let mut site = site(1);
    let [_, bob, _, _] = ["ada", "bob", "ada", "bob"].map(|user| site.submit_by(user, share(Milli(100)), 0, 0));
    set_sharing(&mut site, GpuSharing::SameUser);
    let tokens = site.start();
    assert_eq!(tokens.len(), 2);
    assert_reason(&site.reason(bob), "GPUS_BUSY", &["same user"]);
    set_sharing(&mut site, GpuSharing::Off);
    tokens.into_iter().for_each(|token| site.finish(token));
    assert_eq!(site.start().len(), 1);
    let submit = Command::SubmitJob(Box::new(job_request("default", share(Milli(100)), 0, &[], 0)));
    assert!(matches!(site.command(submit), Outcome::Rejected(_)));
}

#[test]
fn backfill_does_not_delay_a_planned_start_on_a_shared_gpu() {
    for (shape, hours, long_fits) in [(gpus(1), 2, false), (share(Milli(600)), 1, false), (share(Milli(500)), 1, true)]
    {
        let mut site = site(1);
        // Only the GPU is scarce.
        let submit = |site: &mut Site, shape, priority, limit_ms| {
            site.submit_by("ada", Shape { cores_per_rank: 1, mem_mib_per_rank: 1, ..shape }, priority, limit_ms)
        };
        for hours in [1, 2] {
            submit(&mut site, share(Milli(350)), 0, hours * HOUR_MS);
        }
        site.start();
        submit(&mut site, shape, 9, HOUR_MS);
        let jobs = [HOUR_MS / 2, 9 * HOUR_MS].map(|limit_ms| submit(&mut site, share(Milli(150)), 0, limit_ms));
        let plan = site.plan();
        assert_eq!(plan.planned_starts[0].start_ms / HOUR_MS, hours);
        assert_eq!(jobs.map(|job| site.placed(&plan, job).is_some()), [true, long_fits]);
    }
}

#[test]
fn preemption_stops_only_as_many_gpu_shares_as_needed() {
    for (shape, victims) in [(share(Milli(400)), 2), (gpus(1), 4)] {
        let mut site = site(1);
        for _ in 0..4 {
            site.submit_of("low", "default", share(Milli(250)));
        }
        site.start();
        let urgent = site.submit_of("high", "default", shape);
        let preempt = site.plan().preempts.remove(0);
        assert_eq!(preempt.victims.len(), victims);
        site.command(Command::Preempt(preempt.clone()));
        for token in preempt.victims {
            assert_eq!(site.start(), []);
            site.drain(token);
        }
        assert!(site.placed(&site.plan(), urgent).is_some());
    }
}

fn shapes() -> impl Strategy<Value = Shape> {
    let shape = prop_oneof![
        3 => (1..10u16).prop_map(|tenths| share(Milli(tenths * 100))),
        1 => (1..32_510u32).prop_map(|mib| share(MemMib(mib))),
        1 => (0..3u16).prop_map(gpus),
    ];
    shape.prop_map(|shape| Shape { cores_per_rank: 1, mem_mib_per_rank: 1, ..shape })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 16, max_shrink_iters: 64, ..ProptestConfig::default() })]

    #[test]
    fn the_state_machine_accepts_every_plan_with_gpu_shares(
        steps in prop::collection::vec((shapes(), any::<[u8; 5]>()), 20..50),
    ) {
        let (mut site, mut cache) = (site(2), Cache::default());
        site.join("m", NodeModel { class: pairs(1, 0, 0), ..mock_v100() });
        let (guaranteed, limit_gpus) = (Some([("v100".into(), 1)].into()), Some(Some(2)));
        site.tenant(SetTenant { name: "lab".into(), guaranteed, limit_gpus, ..SetTenant::default() });
        for (shape, [kind, hours, ending, sharing, batch]) in steps {
            let limit_ms = u64::from(hours % 4) * HOUR_MS;
            match kind % 6 {
                0 => site.submit_by("bob", shape, 0, limit_ms),
                1 => site.submit_of("low", "lab", shape),
                2 => site.submit_array_by("bob", "high", shape, 2, limit_ms),
                _ => site.submit_of_limited("low", shape, limit_ms),
            };
            if sharing < 16 {
                set_sharing(&mut site, GpuSharing::ALL[usize::from(sharing % 2)]);
            }
            if batch % 3 == 0 {
                continue;
            }
            let plan = plan(&site.state, &mut cache, &Limits::default(), &site.silent_nodes);
            prop_assert_eq!(&plan, &site.plan());
            prop_assert!(plan.reasons.iter().all(|(_, reason)| !reason.is_infeasible()), "{:?}", plan.reasons);
            site.grant(&plan).into_iter().for_each(|token| site.started(token));
            for preempt in plan.preempts {
                let outcome = site.command(Command::Preempt(preempt));
                prop_assert!(matches!(outcome, Outcome::Done(_)), "{:?}", outcome);
            }
            prop_assert_eq!(site.state.check(), Ok(()));
            site.wait_ms(2_000);
            for (token, lease) in site.state.leases.clone().iter() {
                match ((token.0 + u64::from(ending)) % 4, &lease.value.verdict) {
                    (0, None) => site.finish(*token),
                    (0 | 1, Some(_)) => site.drain(*token),
                    _ => {}
                }
            }
        }
    }
}
