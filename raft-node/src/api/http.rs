//! The replica's backend for the HTTP API, which `crates/web/` implements and documents.

use proto::Client;
use proto::client::{Identity, Transport};
use proto::server::calls::{Call, Protocol};
use tonic::Status;
use tonic::codegen::http::HeaderMap;
use trust::PeerInfo;

use super::Api;
use crate::auth::authenticate::PresentedCredentials;

impl web::Host for Api {
    fn address(&self) -> String {
        self.replica.peer().api_addr
    }

    fn machine(&self) -> String {
        rustix::system::uname().nodename().to_string_lossy().into_owned()
    }

    fn is_secure(&self) -> bool {
        self.replica.is_secure()
    }

    fn agent(&self, node: &str) -> Option<Transport> {
        if proto::abroad::header(node).is_some() {
            let identity = Identity::new(&self.cluster, "").ok()?.trusting(self.replica.tls());
            return Client::new(vec![self.address()], identity).transport_to_agent(node).ok();
        }
        let state = self.replica.state();
        let address = self.agent_addresses(&state)(node)?;
        // Another cluster's agent may have taken the address, and has attempts with the same tokens.
        let identity = Identity::new(&self.cluster, "").ok()?.trusting(self.replica.tls());
        Client::new(Vec::new(), identity).transport_to_agent(address).ok()
    }

    fn client(&self) -> Option<Client> {
        let identity = Identity::new(&self.cluster, "").ok()?.trusting(self.replica.tls());
        Some(Client::new(vec![self.address()], identity))
    }

    fn admit(&self, peer: Option<&PeerInfo>, headers: &HeaderMap) -> Result<Option<Call>, Status> {
        self.admit_call(peer, headers, Protocol::Http)
    }

    fn name_of(&self, peer: Option<&PeerInfo>, headers: &HeaderMap) -> Option<String> {
        if !self.replica.is_secure() {
            return None;
        }
        let shown = PresentedCredentials::from_request(peer, headers);
        self.replica.look_now(|state, now_ms| shown.authenticate(state, now_ms)).ok().map(|person| person.name)
    }
}
