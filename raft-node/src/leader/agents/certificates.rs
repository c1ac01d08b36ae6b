//! Tracks which certificate each node reports in its heartbeats, and which it should have. Kept for one term.

use std::collections::BTreeMap;
use std::sync::Mutex;

use proto::v1;
use statemachine::NodeId;

use crate::mutex::locked;

/// A certificate's CA, by its fingerprint in hex, and whether the machine uses the certificate.
type Certificate = (String, bool);

#[derive(Default)]
pub struct Certificates {
    known: Mutex<BTreeMap<NodeId, Certificate>>,
    wanted: Mutex<Certificate>,
}

impl Certificates {
    pub fn record(&self, node: NodeId, message: &v1::AgentMessage) {
        let mut known = locked(&self.known);
        if message.ca.is_empty() {
            known.remove(&node);
        } else if known.get(&node).is_none_or(|(ca, uses)| *ca != message.ca || *uses != message.uses_ca) {
            known.insert(node, (message.ca.clone(), message.uses_ca));
        }
    }

    /// Sets the CA from which all nodes must get a certificate, and whether they should start using it.
    pub fn set_target(&self, ca: &str, in_use: bool) {
        *locked(&self.wanted) = (ca.to_owned(), in_use);
    }

    pub fn fill_ack(&self, ack: &mut v1::HeartbeatAck) {
        let wanted = locked(&self.wanted);
        ack.ca.clone_from(&wanted.0);
        ack.use_ca = wanted.1;
    }

    pub fn has(&self, node: NodeId, ca: &str, in_use: bool) -> bool {
        locked(&self.known).get(&node).is_some_and(|(its, uses)| its == ca && (*uses || !in_use))
    }
}
