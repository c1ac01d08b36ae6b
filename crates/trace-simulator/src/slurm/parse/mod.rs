//! Parsers for the output of `sacct` and `scontrol`.

pub mod fields;
pub mod rows;
pub mod sacct;
pub mod scontrol;
