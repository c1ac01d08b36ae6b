//! The rules for jobs' files: their stored versions, who reads them, and their removal.

mod inputs;
pub mod pins;
pub mod quota;
mod removals;
pub mod retention;
mod runs;
pub mod versions;
