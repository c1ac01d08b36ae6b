//! A replica's part in jobs' files. It stores uploads itself. Of all other files it only decides where the nodes keep
//! them, and for how long.

pub mod captures;
pub mod drains;
pub mod inputs;
pub mod removals;
pub mod retention;
pub(crate) mod uploads;
pub mod versions;
