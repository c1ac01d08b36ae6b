//! The probes between an attempt's failure and its release.

use proto::v1::Finding;

use super::*;
use crate::agent::core::inspection::{Inspection, Probe};

/// The second part of a gang.
fn second_part(stop: &str) -> Vec<v1::DesiredLease> {
    let (stop, master_addr) = (stop.into(), "n1".into());
    vec![v1::DesiredLease { first_rank: 1, master_addr, master_port: 9, stop, ..lease(7) }]
}

fn inspected() -> Core {
    let mut core = running(7);
    core.step(desired(6, second_part("")), 1_200);
    core
}

fn exit(code: i32) -> Event {
    Event::Rank { token: 7, local: 0, rank: ended(code) }
}

/// Takes a step and acknowledges its report. Returns its probes, and the finding if it released the part.
fn step(core: &mut Core, event: Event, now: u64) -> (Vec<Probe>, Option<Finding>) {
    let actions = core.step(event, now);
    let items = items(&actions);
    core.step(Event::Reported(vec![String::new(); items.len()]), now);
    let consumed = items.into_iter().find_map(|item| match item.what? {
        report_item::What::Exited(exited) => exited.consumed,
        report_item::What::Released(released) => released.consumed,
        _ => None,
    });
    let probes = actions.into_iter().filter_map(|action| match action {
        Action::Probe { probe, .. } => Some(probe),
        _ => None,
    });
    (probes.collect(), consumed.map(|it| it.finding()))
}

#[test]
fn a_successful_exit_is_reported_without_health_probes() {
    let mut core = inspected();
    core.observe(Finding::Node, None, 1_300);
    assert_eq!(step(&mut core, exit(0), 1_400), (vec![], Some(Finding::Unspecified)));
}

#[test]
fn a_failure_on_another_node_triggers_a_peer_probe_then_a_local_node_probe() {
    let mut core = inspected();
    let probed = |finding| Event::Probed { token: 7, finding };
    let peer = Probe::Peer { host: "n1".into(), port: 9 };
    assert_eq!(step(&mut core, desired(7, second_part("FAILED")), 1_300), (vec![peer], None));
    assert_eq!(step(&mut core, exit(0), 1_400), (vec![Probe::Node], None));
    assert_eq!(step(&mut core, probed(Finding::Network), 1_500), (vec![], None));
    assert_eq!(step(&mut core, probed(Finding::DiskFull), 1_600), (vec![], Some(Finding::Network)));
}

#[test]
fn after_a_probe_timeout_a_crash_is_blamed_only_on_a_recent_node_fault() {
    for (exit_at, finding) in [(600_000, Finding::Node), (1_000_000, Finding::Unspecified)] {
        let mut core = inspected();
        core.observe(Finding::Node, None, 1_300);
        core.observe(Finding::Gpu, Some("GPU-other"), 1_300);
        assert_eq!(step(&mut core, exit(1), exit_at).1, None);
        assert_eq!(step(&mut core, Event::Tick, exit_at + 45_000), (vec![], Some(finding)));
    }
}

#[test]
fn a_registration_does_not_release_a_part_that_is_being_probed() {
    let mut core = inspected();
    step(&mut core, exit(1), 1_300);
    let listing = registers(&core.step(Event::Regained, 1_400)).unwrap();
    assert_eq!((listing.running.len(), listing.finished.len()), (1, 0));
}

#[test]
fn a_restarted_agent_probes_a_crash_before_it_has_heard_from_the_leader() {
    let mut inspection = Inspection::resumed(None, Some(("n1".into(), 9)));
    assert_eq!((inspection.advance(false, true, 1_000), inspection.watch_at()), (vec![], Some(0)));
    assert_eq!(inspection.advance(true, false, 2_000), [Probe::Peer { host: "n1".into(), port: 9 }, Probe::Node]);
}

#[test]
fn a_crash_is_blamed_on_a_network_partition_that_has_since_healed() {
    let mut core = inspected();
    let probed = |finding| Event::Probed { token: 7, finding };
    assert_eq!(step(&mut core, Event::Disconnected, 1_300).0, [Probe::Peer { host: "n1".into(), port: 65_535 }]);
    assert_eq!(step(&mut core, probed(Finding::Network), 1_400).0, []);
    assert_eq!(core.next_wake(1_400), 3_300);
    core.step(Event::Connected, 1_500);
    step(&mut core, desired(7, second_part("FAILED")), 1_600);
    step(&mut core, probed(Finding::Unspecified), 1_700);
    assert_eq!(core.part(7).unwrap().inspection.finding(), Some(Finding::Network));
}
