//! The error type for keys, certificates and TLS configuration.

use std::fmt;

#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("it is not a P-256 key")]
    Key,
    #[error("{0}")]
    Other(String),
}

impl TlsError {
    pub(crate) fn other(error: impl fmt::Display) -> Self {
        Self::Other(error.to_string())
    }
}
