//! How a cluster gets its name, gains and loses partners, and deals with them.

pub mod loans;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::id::{JobId, Token};
use crate::record::{Hosting, Partner, PartnerEndpoints};
use crate::state::State;
use crate::state::violation::{Violation, must};
use loans::{Intake, Lend, Statement};

/// How long an invitation is valid.
pub const INVITATION_TTL_MS: u64 = 3_600_000;
/// Maximum addresses per cluster.
pub const MAX_ADDRESSES: usize = 16;
pub const MAX_PARTNERS: usize = 128;

/// Append-only, as `Command`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Federate {
    /// Absent fields keep their values.
    Set {
        name: Option<String>,
        region: Option<String>,
    },
    /// `secret` is the secret's SHA-256, here and in `Admit`.
    Invite {
        secret: [u8; 32],
    },
    /// Another cluster redeems an invitation from this one.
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
    /// A partner has presented its key and reported its address.
    Heard {
        cluster: [u8; 16],
        place: PartnerEndpoints,
    },
    /// Ends a partnership: at once, or when no loan is open any more.
    Leave {
        name: String,
    },
    /// The partner has ended the partnership and abandoned its guests.
    Left {
        name: String,
    },
    /// Sets the attributes by which partners select this cluster. Absent fields keep their values.
    Advertise {
        prices: Option<BTreeMap<String, u32>>,
        data: Option<BTreeSet<String>>,
    },
    /// How the partner's jobs run here from now on; `None` = no new one does. An unknown tenant is created.
    Host {
        name: String,
        hosting: Option<Hosting>,
    },
    /// An operator asserts that the named cluster runs none of the jobs lent to it, and never will.
    WriteOff {
        name: String,
    },
    Lend(Vec<Lend>),
    Learn {
        name: String,
        statement: Statement,
    },
    /// The time bound of these loans has passed.
    TakeBack {
        name: String,
        loans: Vec<Token>,
    },
    TakeIn {
        name: String,
        intake: Intake,
    },
    /// The time bound of these guests is about to pass.
    Lapse(Vec<JobId>),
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

    /// Whether a loan is open between this cluster and the partner of this name, or may be.
    pub fn has_dealings(&self, name: &String) -> bool {
        self.partners.get(name).is_some_and(|partner| {
            self.loans_to(partner.cluster).next().is_some()
                || self.guests_of(partner.cluster, false).next().is_some()
                || self.meta.federation.asking.contains(name)
        })
    }

    /// A cluster with partners has a name, and names and ids are unique among it and its partners.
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
    pub(crate) fn audit_text(&self, state: &State) -> Option<(String, String)> {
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
            Federate::Leave { name } if state.has_dealings(name) => of(name, "leaves once no loan is open".to_owned()),
            Federate::Leave { name } | Federate::Left { name } => of(name, "removed".to_owned()),
            Federate::Advertise { prices, data } => {
                let prices = prices.as_ref().map(|prices| format!("prices in hundredths {prices:?}"));
                let changes: Vec<String> =
                    prices.into_iter().chain(data.iter().map(|it| format!("data {it:?}"))).collect();
                Some(("cluster".to_owned(), changes.join(", ")))
            }
            Federate::Host { name, hosting: Some(Hosting { account, tenant }) } => {
                of(name, format!("its jobs run as {account}, in tenant {tenant}"))
            }
            Federate::Host { name, hosting: None } => of(name, "no new job of it runs here".to_owned()),
            Federate::WriteOff { name } => {
                let loans = state.partners.get(name).map_or(0, |partner| state.loans_to(partner.cluster).count());
                of(name, format!("written off, with {loans} lent jobs"))
            }
            Federate::Heard { .. }
            | Federate::Lend(_)
            | Federate::Learn { .. }
            | Federate::TakeBack { .. }
            | Federate::TakeIn { .. }
            | Federate::Lapse(_) => None,
        }
    }
}
