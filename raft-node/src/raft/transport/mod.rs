//! Communication between replicas: connections, message encoding, peer discovery and link probes.

pub mod address_book;
pub mod client_port_probe;
mod commit_piggyback;
pub mod mtu_probe;
pub mod network;
pub mod peer_discovery;
pub mod pool;
pub mod service;
pub mod wire;
