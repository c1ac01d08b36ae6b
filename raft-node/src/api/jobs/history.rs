//! Reads job history from disk. A corrupt row is never reported as missing: it is repaired and read again, or the error
//! names the damage.

use std::future::Future;

use proto::{error, reason};
use statemachine::storage::StorageError;
use tonic::Status;

use crate::api::Api;

/// Why a read has no answer.
pub enum HistoryReadError {
    Refused(Status),
    Storage(StorageError),
}

impl From<Status> for HistoryReadError {
    fn from(status: Status) -> Self {
        Self::Refused(status)
    }
}

impl From<StorageError> for HistoryReadError {
    fn from(error: StorageError) -> Self {
        Self::Storage(error)
    }
}

impl Api {
    /// Runs `read`, repairing the damaged history that it hits and retrying. Each hour is repaired at most once.
    pub async fn read_with_repair<T, F>(&self, mut read: impl FnMut() -> F) -> Result<T, Status>
    where
        F: Future<Output = Result<T, HistoryReadError>>,
    {
        let mut repaired = None;
        loop {
            let error = match read().await {
                Ok(found) => return Ok(found),
                Err(HistoryReadError::Refused(status)) => return Err(status),
                Err(HistoryReadError::Storage(error)) => error,
            };
            let bucket = match error.damaged_bucket() {
                Some(bucket) if repaired != Some(bucket) => bucket,
                _ => return Err(unreadable(&error.to_string())),
            };
            tracing::warn!(%error, "damaged history");
            if let Err(why) = self.replica.mend_history(bucket).await {
                tracing::error!(%error, %why, "failed to repair damaged job history");
                return Err(unreadable(&format!("{error}. It cannot be repaired now: {why}")));
            }
            repaired = Some(bucket);
        }
    }
}

fn unreadable(what: &str) -> Status {
    error::refusal(reason::HISTORY_DAMAGED, format!("this replica's history can't be read: {what}"))
}
