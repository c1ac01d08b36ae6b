//! Reads what users supply: text files, standard input and shell scripts.

pub mod excerpt;
pub mod file;
pub(crate) mod shell_parts;
pub mod shell_script;
pub(crate) mod slips;
pub(crate) mod stdin;
pub(crate) mod variable_reads;
