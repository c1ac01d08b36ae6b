//! Probes and reports of a job with `--ready`.

use std::net::{IpAddr, Ipv4Addr};

use proto::v1::ServerStatus;

use super::*;
use crate::agent::core::readiness::{ProbeOutcome, ServerMonitor};

const TOKEN: u64 = 7;
const READY: ProbeOutcome = ProbeOutcome::Ready(IpAddr::V4(Ipv4Addr::UNSPECIFIED));
const PROBE: Action = Action::ProbeServer { token: TOKEN };

/// Steps the core, and acknowledges the status that it reports, if any.
fn reported(core: &mut Core, event: Event, now: u64) -> Option<ServerStatus> {
    let report_item::What::Server(report) = items(&core.step(event, now)).pop()?.what? else { return None };
    core.step(Event::Reported(vec![String::new()]), now);
    Some(report.status())
}

/// Answers the next probe, once it is due.
fn probe(core: &mut Core, outcome: ProbeOutcome) -> Option<ServerStatus> {
    let now = core.part(TOKEN).and_then(Part::server_probe_at).unwrap().max(2_000);
    assert!(core.next_wake(now - 1) <= now && core.step(Event::Tick, now).contains(&PROBE));
    assert!(!core.step(Event::Tick, now).contains(&PROBE), "one is in flight");
    reported(core, Event::ServerProbed { token: TOKEN, outcome }, now)
}

/// As after a restart of the agent.
fn resumed() -> Core {
    let mut core = running(TOKEN);
    core.parts.get_mut(&TOKEN).unwrap().server = Some(ServerMonitor::resumed(8_000));
    core
}

#[test]
fn a_server_becomes_unready_after_repeated_probe_failures_or_a_closed_port() {
    use ProbeOutcome::{Busy, Closed, Foreign, Rejected, Unresponsive};
    let mut core = resumed();
    for (outcome, expected) in [
        (READY, Some(ServerStatus::Ready)),
        (READY, None),
        (Busy, None),
        (Unresponsive, Some(ServerStatus::Unresponsive)),
        (Rejected(404), Some(ServerStatus::Rejected)),
    ] {
        assert_eq!([Unresponsive, Rejected(503), Unresponsive].map(|miss| probe(&mut core, miss)), [None; 3]);
        assert_eq!(probe(&mut core, outcome), expected, "{outcome:?}");
    }
    for (outcome, status) in [(Closed, ServerStatus::Closed), (Foreign, ServerStatus::Foreign)] {
        let reports = [READY, outcome, outcome].map(|outcome| probe(&mut core, outcome));
        assert_eq!(reports, [Some(ServerStatus::Ready), Some(status), None]);
    }
}

#[test]
fn the_server_status_is_resent_after_each_registration() {
    let mut core = resumed();
    probe(&mut core, READY);
    assert!(registers(&core.step(Event::Moved, 2_000)).is_some());
    assert_eq!(reported(&mut core, registered(2), 2_000), Some(ServerStatus::Ready));
}

#[test]
fn a_gang_reports_its_port_before_the_barrier_and_probes_after_it() {
    let mut core = core();
    core.step(desired(5, vec![v1::DesiredLease { nodes: 2, go: false, ..lease(TOKEN) }]), 1_000);
    core.step(Event::Bodies(vec![body(TOKEN)]), 1_000);
    core.step(Event::ServerPortChosen { token: TOKEN, port: 8_000 }, 1_000);
    let actions = core.step(Event::Launched { token: TOKEN, port: 29_500, ranks: vec![RankState::Waiting] }, 1_000);
    let reports: Vec<_> = items(&actions).into_iter().filter_map(|item| item.what).collect();
    assert!(
        matches!(&reports[..], [report_item::What::Server(it), report_item::What::Prepared(_)] if it.port == 8_000)
    );
    assert!(!actions.contains(&PROBE));
    assert!(core.step(Event::Rank { token: TOKEN, local: 0, rank: RankState::Started }, 1_100).contains(&PROBE));
}
