//! Placement, preemption and reservations.

mod devices;
mod gpu_layouts;
mod limits;
mod planned_starts;
mod preemption;
mod racks;
mod reservations;
mod rules;
mod set_commands;
mod site;
mod site_import;
mod topology;
