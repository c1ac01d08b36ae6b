//! Samples of jobs with `--ready`, and of their clients.

use super::*;
use crate::record::nodes::selector::Selector;

pub(super) fn records(golden: &mut Golden) {
    use Readiness::*;
    golden.record("body.ready", &Body { ready: "/health".into(), ..body() });
    golden.record("after.ready", &crate::spec::AfterKind::Ready);
    golden.record("readiness", &vec![Closed, Foreign, Unresponsive, Rejected(503), Ready, Unknown]);
    let selector = Selector { readiness: true, server_nodes: ["n1".to_owned()].into(), ..Selector::default() };
    golden.record("selector.readiness", &selector);
    let server = Server {
        port: 300,
        readiness: Ready,
        host: "::1".into(),
        loopback_node: Some("n1".into()),
        since_ms: 70_000,
        was_ready: true,
        version: (2, 3),
    };
    let (ready_urls, server) = (vec![server.url()], Some(Box::new(server)));
    golden.record("lease.server", &Lease { server, ready_urls, ..lease(LeasePhase::Running) });
    let report = ServerReport { port: 300, serial: 2, readiness: Ready, ip: "::1".into() };
    golden.record("report.server", &PartReport::Server(report));
}
