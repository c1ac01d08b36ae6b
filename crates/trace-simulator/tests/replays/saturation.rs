//! The published filling experiment, on the real lists: how much of the cluster each named score fills. Needs the traces
//! in $ARES_TEST_DATA/traces and gzip.

use crate::traces::unpacked;
use trace_simulator::placement::saturation::saturate;
use trace_simulator::policy::Policy;
use trace_simulator::resources::{Capacity, Free, Request, Slot};
use trace_simulator::trace::{Trace, read, read_untimed};

fn list(name: &str) -> Trace {
    let (jobs, nodes) = (unpacked(&format!("openb-{name}.jobs.csv.gz")), unpacked("openb.nodes.csv.gz"));
    read_untimed(("jobs", &jobs), ("nodes", &nodes)).expect("a well-formed trace")
}

/// Median of the allocated percent at 130 % arrived over that many seeds, in hundredths.
fn median(trace: &Trace, policy: &str, seeds: u64, shuffled: bool) -> u32 {
    let policy = Policy::by_name(policy).expect("a policy");
    let last =
        |seed| saturate(trace, &policy, 130, seed, shuffled).unwrap().alloc.last().map_or(0, |(_, alloc)| *alloc);
    let mut all: Vec<u32> = (0..seeds).map(last).collect();
    all.sort_unstable();
    (all[(all.len() - 1) / 2] + all[all.len() / 2]) / 2
}

/// One seed each, so that a debug build stays short: one seed lies within half a point of the published median.
#[test]
#[ignore = "needs ARES_TEST_DATA"]
fn gpu_allocation_at_saturation_matches_published_results() {
    let trace = list("default");
    for (score, published) in [("random", 8_739), ("best-fit", 9_311), ("fgd", 9_540)] {
        let ours = median(&trace, score, 1, true);
        assert!(ours.abs_diff(published) <= 75, "{score:?}: {ours} hundredths, published {published}");
    }
}

/// On every fourth node, so that a debug build stays short.
#[test]
#[ignore = "needs ARES_TEST_DATA"]
fn the_planner_fills_at_least_as_well_as_fgd() {
    let mut trace = list("default");
    trace.nodes = trace.nodes.into_iter().step_by(4).collect();
    let (fgd, planner) = (median(&trace, "fgd", 1, true), median(&trace, "default", 1, true));
    assert!(planner >= fgd, "{planner} hundredths, fgd {fgd}");
}

#[test]
fn the_planner_drops_shares_that_do_not_fit() {
    let jobs = "id,submit_s,duration_s,gpus,gpu_milli\na,0,1,1,300\n";
    let trace = read(("jobs", jobs), ("nodes", "name,gpus\nn,2\n")).unwrap();
    assert_eq!(median(&trace, "default", 1, true), 9_000);
}

#[test]
fn released_resources_are_free_again() {
    let node = Capacity { gpus: 2, gpu_type: 0, cpus: 8_000, mem_mib: 1_024 };
    let share = |milli| Request { gpus: 1, milli, cpus: 1_000, mem_mib: 1, types: 0 };
    let mut free = Free::of(&node);
    let first = free.take(&share(300), Slot::Fresh);
    assert_eq!((free.whole, free.milli(), first), (1, 1_700, Some(0)));
    // The rest of the shared GPU comes before a whole one, and a share that is too large for it does not fit there.
    assert_eq!(free.slots(&share(700)), [Slot::Shared(0), Slot::Fresh]);
    assert_eq!(free.slots(&share(701)), [Slot::Fresh]);
    assert!(!free.fits(&Request { gpus: 2, milli: 1_000, cpus: 0, mem_mib: 0, types: 0 }));
    let second = free.take(&share(700), Slot::Shared(0));
    free.give(&share(300), first);
    free.give(&share(700), second);
    assert_eq!(free, Free::of(&node));
}

#[test]
fn a_trace_parse_error_names_the_file_line_and_column() {
    let nodes = "name,gpus,gpu_type,cpus,mem_mib\nn,4,a,,\n";
    let head = "id,submit_s,duration_s,gpus,gpu_milli,cpus";
    let error = |jobs: &str| read(("j.csv", &format!("{head}\n{jobs}")), ("n.csv", nodes)).unwrap_err().to_string();
    assert!(error("1,0,5,1,1000,2\n2,0,5,x,1000,2\n").starts_with("j.csv, line 3, column gpus: \"x\""));
    assert!(error("1,0,5,1,1001,2\n").starts_with("j.csv, line 2, column gpu_milli: 1001"));
    assert!(error("1,0,5,1,1000,-2\n").starts_with("j.csv, line 2, column cpus"));
    let headless = read(("j.csv", "id,gpus\n"), ("n.csv", nodes)).unwrap_err().to_string();
    assert!(headless.starts_with("j.csv, line 1, column submit_s"), "{headless}");
}
