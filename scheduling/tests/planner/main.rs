//! The planner on small sites, topic by topic. One program for all of them, since building one for each takes minutes.

mod abroad;
mod arrays;
mod cache;
mod cuts;
mod devices;
mod domains;
mod entitled;
mod failures;
mod friday;
mod guarantees;
mod machines;
mod order;
mod planned_starts;
mod preemption;
mod properties;
mod returning;
#[path = "../site/mod.rs"]
mod site;
mod small_sites;
mod stories;
mod told_starts;
mod why;
mod windows;
