//! Samples of a cluster with partners.

use super::*;
use crate::federation::Federate;

fn partner() -> Partner {
    let place = Whereabouts { addresses: vec!["b1:7401".into(), "b2:7401".into()], ca: "c0".repeat(16) };
    Partner { cluster: [2; 16], key: PairKey([3; 16]), given: vec!["berlin:7401".into()], place }
}

pub(super) fn records(golden: &mut Golden) {
    golden.record("partner", &partner());
    let invitations = vec![PartnerInvitation { secret: [4; 32], ends_ms: 70_000, used_by: Some([2; 16]) }];
    let federation = Federation { name: "munich".into(), region: "eu".into(), invitations };
    golden.record("meta.federation", &Meta { level: 2, federation, ..meta() });
}

/// One of each change.
pub(super) fn told() -> Vec<Cmd> {
    let changes = [
        Federate::Set { name: Some("munich".into()), region: None },
        Federate::Invite { secret: [4; 32] },
        Federate::Admit { secret: [4; 32], name: "berlin".into(), partner: partner() },
        Federate::Join { name: "berlin".into(), partner: partner() },
        Federate::Heard { cluster: [2; 16], place: partner().place },
        Federate::Leave { name: "berlin".into() },
    ];
    changes.map(|change| Cmd { request: None, actor: "ada".into(), body: Command::Federate(Box::new(change)) }).into()
}
