//! The planner on small sites, topic by topic. One program for all of them, since building one for each takes minutes.

mod advice;
mod arrays;
mod budgets;
mod cache;
mod devices;
mod domains;
mod failures;
mod gang_layout;
mod gpu_selection;
mod gpu_shares;
mod grace;
mod guarantee_enforcement;
mod held_starts;
mod host_resources;
mod idle;
mod matrices;
mod node_losses;
mod node_selection;
mod order;
mod overtaking;
mod partition_access;
mod planned_starts;
mod preemption;
mod properties;
mod requeued_jobs;
mod reservations;
#[path = "../site/mod.rs"]
mod site;
mod small_sites;
mod spillover;
mod start_estimates;
mod starvation;
mod stories;
mod user_limits;
mod why;
mod why_guarantees;
