//! `scontrol update NodeName=LIST State=STATE`: drains and resumes nodes.

use std::process::ExitCode;

use client::commands::nodes::node::{drain_nodes, resume_nodes};
use client::global::Global;

use crate::error::SlurmError;

pub fn names_node(words: &[&str]) -> bool {
    words.iter().filter_map(|word| word.split_once('=')).any(|(name, _)| is_node_key(name))
}

fn is_node_key(name: &str) -> bool {
    name.eq_ignore_ascii_case("nodename") || name.eq_ignore_ascii_case("node")
}

pub fn run(words: &[&str], global: &Global) -> Result<ExitCode, SlurmError> {
    let mut nodes = "";
    let mut state = "";
    let mut reason = "";
    for word in words {
        match word.split_once('=') {
            Some((name, value)) if is_node_key(name) => nodes = value,
            Some((name, value)) if name.eq_ignore_ascii_case("state") => state = value,
            Some((name, value)) if name.eq_ignore_ascii_case("reason") => reason = value,
            _ => return Err(SlurmError::new(format!("{word} is not supported: a node takes only State and Reason"))),
        }
    }
    match state.to_ascii_lowercase().as_str() {
        "drain" if reason.is_empty() => Err(SlurmError::new("draining a node needs a Reason")),
        "drain" => Ok(drain_nodes(nodes, reason, global)?),
        "resume" | "undrain" | "idle" => Ok(resume_nodes(nodes, global)?),
        _ => Err(SlurmError::new(
            "State must be DRAIN or RESUME; to also stop a node's jobs, use ares node drain NODE --evict-after 0",
        )),
    }
}
