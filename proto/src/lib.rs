//! The wire protocol of Ares: messages and services generated from `ares/v1/*.proto`, the frozen list of
//! error reasons, and the typed client; and the part of etcd's protocol that replicas speak. It knows no domain type.

#![forbid(unsafe_code)]

pub mod abroad;
pub mod client;
mod codec;
pub mod days;
pub mod desired;
pub mod devices;
pub mod error;
pub mod interfaces;
mod job;
mod log_chunk;
pub mod members;
pub mod named;
pub mod names;
mod nodes;
mod permit;
mod ready;
pub mod reason;
pub mod retry;
pub mod rpc;
mod secret;
pub mod server;
pub mod tunnel;
pub mod upload;
pub mod wire;

/// The encoded `FileDescriptorSet` of all services, for gRPC reflection.
pub static FILE_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// Messages and services, as generated.
pub mod v1 {
    #![allow(clippy::all, clippy::pedantic)]
    tonic::include_proto!("ares.v1");
}

/// etcd's calls and their messages.
pub mod etcdserverpb {
    #![allow(clippy::all, clippy::pedantic)]
    tonic::include_proto!("etcdserverpb");
}

/// etcd's keys and events.
pub mod mvccpb {
    #![allow(clippy::all, clippy::pedantic)]
    tonic::include_proto!("mvccpb");
}

pub use client::{Client, Identity, Patience, request_id, request_text};
pub use error::{Error, Failure};
pub use job::sought::{PATH_IN_HOME, sought};
pub use job::{filter, gpu_share, image, lease, partition, restore, trace, umask};
pub use members::Members;
pub use prost::Message;
pub use rpc::Rpc;
pub use secret::Secret;
