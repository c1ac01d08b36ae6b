//! Handles a leader whose port for clients is closed while the other replicas reach it, for example by a reloaded
//! firewall or a full connection table. Raft alone would keep it as leader, and the cluster would stand still. So
//! replicas test each other's port when they meet, and report the result.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::watch;

use super::pool::Pool;
use crate::raft::Raft;
use crate::raft::maintenance::step_down_while;
use crate::sockets::opens;

/// A connection that takes longer fails for clients, too.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// A second try gets more time, since the testing machine may be the busy one.
const RETRY_CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// The result of the last test of each replica's port. Clones share it.
#[derive(Clone, Default)]
pub struct PortProbes(Arc<Mutex<BTreeMap<u64, PortStatus>>>);

#[derive(Clone, Copy, Default)]
struct PortStatus {
    is_shut: bool,
    is_tried: bool,
}

impl PortProbes {
    /// Whether the last probe found the port closed. Starts a new probe unless one is running.
    pub fn is_shut(&self, id: u64, addr: &str) -> bool {
        let mut ports = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let port = ports.entry(id).or_default();
        if !std::mem::replace(&mut port.is_tried, true) {
            let (all, addr) = (self.clone(), addr.to_owned());
            tokio::spawn(async move {
                let is_shut = !opens(&addr, CONNECT_TIMEOUT).await && !opens(&addr, RETRY_CONNECT_TIMEOUT).await;
                let mut ports = all.0.lock().unwrap_or_else(PoisonError::into_inner);
                ports.insert(id, PortStatus { is_shut, is_tried: false });
            });
        }
        port.is_shut
    }
}

/// While all other replicas find this one's port closed, hands leadership over to a replica whose port is open.
pub async fn step_down(raft: Raft, pool: Pool, shut: watch::Receiver<bool>) {
    let is_open = async |to| match pool.with_book(|book| book.peer(to).cloned()) {
        Some(next) => opens(&next.api_addr, CONNECT_TIMEOUT).await,
        None => false,
    };
    let log_transfer = |to| {
        tracing::error!(
            addr = pool.own().api_addr,
            to,
            "no other replica can connect to this leader's client port; transferring leadership. Check this \
             host's firewall and conntrack table"
        );
    };
    step_down_while(raft, shut, is_open, log_transfer).await;
}
