//! Bounds on open requests, held ones included, and on the bytes buffered for them.

use std::sync::Arc;

use proto::server::Quota;
use proto::{error, reason};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;

const MAX_REQUESTS: usize = 8_192;
const MAX_REQUESTS_PER_SERVICE: usize = 2_048;
const MAX_BYTES: usize = 512 << 20;
const MAX_BYTES_PER_SERVICE: usize = 128 << 20;
/// Of each connection's buffers, and therefore of an HTTP/1 header block.
pub const MAX_BUFFER_BYTES: usize = 64 << 10;

pub struct Limits {
    pub requests: Budget,
    pub bytes: Budget,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            requests: Budget::new("open requests", MAX_REQUESTS, MAX_REQUESTS_PER_SERVICE),
            bytes: Budget::new("buffered bytes", MAX_BYTES, MAX_BYTES_PER_SERVICE),
        }
    }
}

pub struct Budget {
    unit: &'static str,
    total: Arc<Semaphore>,
    per_service: Quota,
}

pub type Reservation = [OwnedSemaphorePermit; 2];

impl Budget {
    pub fn new(unit: &'static str, total: usize, per_service: usize) -> Self {
        Self { unit, total: Arc::new(Semaphore::new(total)), per_service: Quota::new(per_service) }
    }

    pub fn reserve(&self, service: &str, amount: u32) -> Result<Reservation, Status> {
        let busy = |scope| error::refusal(reason::BUSY, format!("this replica has too many {} for {scope}", self.unit));
        let own = self.per_service.try_acquire(service, amount as usize).ok_or_else(|| busy(service))?;
        Ok([own, self.total.clone().try_acquire_many_owned(amount).map_err(|_| busy("its services"))?])
    }
}
