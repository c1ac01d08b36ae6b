//! Renews the node's certificate when the cluster turns on TLS or rotates its CA. The leader says when to fetch it and
//! when to switch; the agent then restarts, and its jobs keep running.

use std::path::PathBuf;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use proto::{Client, Secret, v1};
use tokio::runtime::Handle;
use tokio::sync::Notify;
use trust::Ca;

use super::enrollment;
use super::session::with_advice;
use crate::agent::{Error, Options};

/// Wait after a failed try.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Clones share the renewal state.
#[derive(Clone)]
pub struct CertRenewal {
    dir: PathBuf,
    join_token: Secret,
    /// The CA of the certificate in use; `None` in an open cluster.
    used: Option<Ca>,
    next: Arc<Mutex<Next>>,
    /// Notified when the agent's next start uses another certificate.
    pub done: Arc<Notify>,
}

#[derive(Default)]
struct Next {
    /// The CA of the certificate that is to be used later.
    ca: Option<Ca>,
    is_asking: bool,
}

impl CertRenewal {
    /// `options.ca`: that of the certificate in use.
    pub fn new(options: &Options) -> Result<Self, Error> {
        let next = Next { ca: enrollment::next_ca(&options.dir)?, is_asking: false };
        Ok(Self {
            dir: options.dir.clone(),
            join_token: options.join_token.clone(),
            used: options.ca,
            next: Arc::new(Mutex::new(next)),
            done: Arc::default(),
        })
    }

    /// Whether the node authenticates with a certificate.
    pub fn is_certified(&self) -> bool {
        self.used.is_some()
    }

    /// The CA whose certificate the machine has, in hex; empty = it has none.
    pub fn ca(&self) -> String {
        self.used.or(self.locked().ca).map(|ca| ca.to_string()).unwrap_or_default()
    }

    /// Fetches or activates a certificate in the background, if the leader's acknowledgement requests it.
    pub fn handle_request(&self, ack: &v1::HeartbeatAck, client: &Client, lane: &Handle) {
        let Some(wanted) = ack.ca.parse::<Ca>().ok().filter(|wanted| self.used != Some(*wanted)) else { return };
        let use_it = ack.use_ca;
        {
            let mut next = self.locked();
            if next.is_asking || next.ca == Some(wanted) && !use_it {
                return;
            }
            next.is_asking = true;
        }
        let (renewal, servers) = (self.clone(), client.servers());
        lane.spawn(async move {
            match renewal.get(wanted, use_it, servers).await {
                // This agent is about to end.
                Ok(()) if use_it => return renewal.done.notify_one(),
                Ok(()) => {}
                Err(error) => {
                    let message =
                        if let Error::Refused(refusal) = &error { with_advice(refusal) } else { error.to_string() };
                    tracing::warn!(error = message, "failed to get a certificate from the cluster's new CA; retrying");
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
            renewal.locked().is_asking = false;
        });
    }

    async fn get(&self, wanted: Ca, use_it: bool, servers: Vec<String>) -> Result<(), Error> {
        let has_it = self.locked().ca == Some(wanted);
        if !has_it {
            enrollment::renew(&self.dir, servers, wanted, self.join_token.expose()).await?;
            self.locked().ca = Some(wanted);
            tracing::info!(ca = %wanted, "received a certificate from the cluster's CA");
        }
        if use_it { enrollment::use_next(&self.dir) } else { Ok(()) }
    }

    fn locked(&self) -> MutexGuard<'_, Next> {
        self.next.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
