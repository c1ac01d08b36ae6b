//! Reservations of nodes. `reservation` has the rules.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use crate::id::*;

/// Nodes set aside for a window of wall time. Other jobs start there only if they end before the window begins.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reservation {
    /// A slug, unique among reservations that have not ended.
    pub name: String,
    pub whom: ReservationPurpose,
    /// Chosen when the reservation is made or changed; never empty.
    pub nodes: BTreeSet<NodeId>,
    pub start_wall_ms: i64,
    /// The reservation is removed at this time.
    pub end_wall_ms: i64,
    /// Whether other jobs that still run there at the start go back to the queue; otherwise they run on.
    pub requeue: bool,
    /// For users; may be empty.
    pub reason: String,
    /// The last token minted before the reservation began or, after that, changed; absent = it has not begun. A wall
    /// clock that is set back does not undo the beginning.
    pub begun: Option<Token>,
}

/// What a reservation is for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReservationPurpose {
    /// No job may use the nodes.
    Maintenance,
    /// Jobs that name the reservation and belong to one of these tenants (or to a tenant below) or users. See
    /// `State::reservation_admits`.
    Jobs { tenants: Vec<TenantId>, users: Vec<UserId> },
}
