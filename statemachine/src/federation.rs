//! How a cluster gets its name, and gains and loses partners.

use serde::{Deserialize, Serialize};

use crate::check::{Violation, must};
use crate::record::{Partner, Whereabouts};
use crate::state::State;

/// How long an invitation holds.
pub const INVITATION_MS: u64 = 3_600_000;

/// Append-only, as `Command`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Federate {
    /// Absent fields keep their values.
    Set {
        name: Option<String>,
        region: Option<String>,
    },
    /// `secret`: its SHA-256, as in the next one.
    Invite {
        secret: [u8; 32],
    },
    /// Another cluster shows an invitation of this one.
    Admit {
        secret: [u8; 32],
        name: String,
        partner: Partner,
    },
    /// Another cluster has admitted this one.
    Join {
        name: String,
        partner: Partner,
    },
    /// A partner has shown its key, and told where it is.
    Heard {
        cluster: [u8; 16],
        place: Whereabouts,
    },
    Leave {
        name: String,
    },
}

impl State {
    /// The partner with this cluster id, and its name.
    pub fn partner(&self, cluster: &[u8; 16]) -> Option<(&String, &Partner)> {
        self.partners.iter().find(|(_, partner)| partner.cluster == *cluster)
    }

    /// Whether the invitation by which this partner came is still kept for it.
    pub fn awaits_partner(&self, cluster: &[u8; 16]) -> bool {
        self.meta.federation.invitations.iter().any(|invitation| invitation.used_by == Some(*cluster))
    }

    /// A cluster with partners has a name, and no two of them all share a name or an id.
    pub(crate) fn check_partners(&self) -> Result<(), Violation> {
        let own = &self.meta.federation.name;
        for (name, partner) in self.partners.iter() {
            let is_first = self.partner(&partner.cluster).is_some_and(|(first, _)| first == name);
            let differs = !own.is_empty() && name != own && partner.cluster != self.meta.cluster;
            must(is_first && differs, "partners_differ", || format!("{own:?} has the partner {name:?}: {partner:?}"))?;
        }
        Ok(())
    }
}

impl Federate {
    /// The subject and the change for the audit log; `None` for what a leader does by itself.
    pub(crate) fn told(&self, state: &State) -> Option<(String, String)> {
        let of = |name: &str, change: String| Some((format!("partner {name}"), change));
        let at = |partner: &Partner| partner.place.addresses.join(",");
        match self {
            Federate::Set { name, region } => {
                let own = &state.meta.federation;
                let fields = [("name", &own.name, name), ("region", &own.region, region)].into_iter();
                let changes = fields.filter_map(|(what, before, after)| {
                    after
                        .as_ref()
                        .filter(|after| *after != before)
                        .map(|after| format!("{what} {before:?} -> {after:?}"))
                });
                let changes: Vec<String> = changes.collect();
                (!changes.is_empty()).then(|| ("cluster".to_owned(), changes.join(", ")))
            }
            Federate::Invite { .. } => Some(("invitation".to_owned(), "made for a cluster".to_owned())),
            Federate::Admit { name, partner, .. } => of(name, format!("joined by an invitation, at {}", at(partner))),
            Federate::Join { name, partner } => of(name, format!("joined, at {}", at(partner))),
            Federate::Leave { name } => of(name, "removed".to_owned()),
            Federate::Heard { .. } => None,
        }
    }
}
