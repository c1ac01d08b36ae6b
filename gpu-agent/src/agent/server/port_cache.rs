//! Lets connections to an attempt's ports share worker processes. Each would otherwise start two, and a service's proxy
//! may open a thousand at once.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::agent::workers::{self, Owner, Workers};
use crate::worker::sockets::{CreateSockets, MAX_SOCKETS};

/// Far too short for the kernel to reuse a socket's inode number.
const TTL: Duration = Duration::from_secs(60);

type SharedEntry = tokio::sync::Mutex<Entry>;

/// By the attempt's token. Clones share the entries.
#[derive(Clone, Debug, Default)]
pub struct PortCache(Arc<Mutex<Shared>>);

#[derive(Debug, Default)]
struct Shared {
    entries: BTreeMap<u64, Arc<SharedEntry>>,
    responses: BTreeMap<(u64, u32), Instant>,
}

#[derive(Debug, Default)]
pub struct Entry {
    /// The inodes of the attempt's listening sockets at the last scan.
    pub listeners: BTreeSet<u64>,
    /// Unconnected sockets, for IPv4 and IPv6.
    spare: [Vec<OwnedFd>; 2],
    batch_size: usize,
}

impl PortCache {
    pub fn entry(&self, token: u64) -> Arc<SharedEntry> {
        let create = || {
            tokio::spawn(self.clone().expire(token));
            Arc::default()
        };
        self.lock().entries.entry(token).or_insert_with(create).clone()
    }

    async fn expire(self, token: u64) {
        tokio::time::sleep(TTL).await;
        let mut shared = self.lock();
        shared.entries.remove(&token);
        shared.responses.retain(|_, at| at.elapsed() < TTL);
    }

    pub fn record_response(&self, token: u64, port: u32) {
        self.lock().responses.insert((token, port), Instant::now());
    }

    /// When a forwarded connection last received data from the port, unless that was long ago.
    pub fn last_response(&self, token: u64, port: u32) -> Option<Instant> {
        self.lock().responses.get(&(token, port)).copied()
    }

    fn lock(&self) -> MutexGuard<'_, Shared> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Entry {
    /// A socket that belongs to the job's user, since servers and firewalls may trust its owner.
    pub async fn take_socket(&mut self, workers: &Workers, owner: &Owner, ipv6: bool) -> io::Result<OwnedFd> {
        let spare = &mut self.spare[usize::from(ipv6)];
        if spare.is_empty() {
            self.batch_size = (4 * self.batch_size).clamp(1, MAX_SOCKETS);
            let worker = workers.start(owner, CreateSockets { ipv6, count: self.batch_size }).await?;
            *spare = worker.into_descriptors().await?;
        }
        spare.pop().ok_or_else(workers::malformed)
    }
}
