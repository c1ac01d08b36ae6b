//! What jobs, machines and tenants go through, as stories: each name is a sentence that must stay true.

mod accounts;
mod arrays;
mod audit;
mod cancel_tasks;
mod cuts;
mod devices;
mod gangs;
mod gpus;
mod holds;
mod jobs;
mod lacks;
mod limits;
mod machine_keys;
mod machines;
mod many;
mod nodes;
mod people;
mod preemption;
mod requests;
mod reservations;
mod restore;
mod tenants;
mod times;
mod turns;
mod user_keys;
mod years;
