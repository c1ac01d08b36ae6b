//! `ares simulate`.

mod sacct;
mod traces;
