//! Replicas, their log and their API. One program, since each links for seconds and waits for minutes.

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
