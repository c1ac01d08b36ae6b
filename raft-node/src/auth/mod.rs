//! Authentication and authorization of callers, and the cluster's CA key.
//!
//! # Protocol
//!
//! `layer` checks each RPC against its rule in `proto::rpc` before a service sees it. An open cluster does not
//! authenticate users, and only checks the join token where the rule requires it. A secure cluster takes these steps:
//!
//! 1. Reject plaintext from other hosts (except for a job's checkpoint requests), and requests for another cluster. The
//!    peer port also requires a replica's certificate, and skips the last two steps.
//! 2. Reject the certificates of removed nodes and replicas (`node_certificates`).
//! 3. Identify the user (`authenticate`) by the first credential present: the correct join token or a replica's
//!    certificate, which both mean root; a pass or an access token; the local account that owns the client's socket.
//! 4. Compare the user's role with the rule (`rbac`). Agents need a certificate or the join token instead.
//!
//! Services read the resulting `Person` and `CallingMachine` from the request's extensions, and ownership is checked
//! later. Long-lived streams are checked again through `grants`. `ca_key` and `key_rotation` manage the CA key.
//!
//! # Invariants
//!
//! - A token never has a higher role than its user. An invalid token never falls back to the local account.
//! - A pass has at most the `User` role, so a compromised node cannot act as an operator or admin.
//! - So has a connection from a job on the replica's host (`trust::job_connection`), whichever credential it presents.
//! - No role or token of a backup admits anyone until the restore is confirmed (`restore_hold`).
//! - A node's certificate lets it act only for that node.
//! - A forwarded client identity is trusted only on a connection with a replica's certificate.
//! - A follower's state may lack a revocation, so a request that a follower authorized never proposes a command. A new
//!   leader applies its predecessor's entries before it authorizes requests.
//! - A running replica's keys never change: rotation stores the new keys and restarts it.

pub mod authenticate;
pub(crate) mod ca_key;
pub(crate) mod grants;
pub(crate) mod key_rotation;
pub(crate) mod layer;
pub(crate) mod node_certificates;
pub(crate) mod rbac;
pub(crate) mod restore_hold;
