//! The rules for jobs' files: their stored versions, who reads them, and their removal.

mod inputs;
mod removals;
pub mod versions;
