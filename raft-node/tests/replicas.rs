//! Integration tests of replicas, their log and their API. They share one binary to save link time and overlap their
//! waits.

mod agents;
mod authorization;
mod backup;
mod callers;
mod connections;
mod copies;
mod election_timeout;
mod etcd;
mod group;
mod history;
mod http;
mod log_engine;
mod log_openraft;
mod log_power_cut;
mod pages;
mod passes;
mod places;
mod previews;
mod reads;
mod recovery;
mod relay;
mod released;
mod renewal;
mod submissions;
mod support;
mod survivor;
#[path = "../../statemachine/tests/world/mod.rs"]
mod world;
