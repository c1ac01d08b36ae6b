//! This replica's copy of the state: applying entries, and persisting and repairing the image.

pub mod adapter;
mod flush_signal;
pub mod history_repair;
pub mod image_writer;
pub mod machine;
mod replay;
pub mod verification_mark;
