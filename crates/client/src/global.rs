//! The options that every command has.

use crate::output;

/// Options that every command understands.
#[derive(Debug, Clone, clap::Args)]
#[command(next_help_heading = "Options of every command")]
pub struct Global {
    /// Replicas to ask, host:port, comma-separated; any one is enough [default: the replica of this machine's service, /etc/ares/client.toml, or 127.0.0.1:7401]
    #[arg(long, short = 's', env = "ARES_SERVER", value_delimiter = ',', global = true, value_name = "HOST:PORT")]
    #[arg(hide_env_values = true)]
    pub server: Vec<String>,
    /// Refuse to talk to another cluster than this one (32 hex digits)
    #[arg(long, env = "ARES_CLUSTER", global = true, value_name = "ID", default_value = "")]
    #[arg(hide_env_values = true, hide_default_value = true)]
    pub cluster_id: String,
    /// How long a call may take with all its retries; run, wait and logs -f have no end once they were answered [default: 15]
    #[arg(long, env = "ARES_TIMEOUT", global = true, value_name = "SECONDS")]
    #[arg(hide_env_values = true, allow_negative_numbers = true, value_parser = clap::value_parser!(u64).range(1..=86_400))]
    pub timeout: Option<u64>,
    /// table for people, json, jsonl (a document a line), or name (ids and keys alone); simulate also html, history and report also csv
    #[arg(
        long = "output",
        short = 'o',
        env = "ARES_OUTPUT",
        global = true,
        value_enum,
        default_value_t,
        value_name = "FORMAT"
    )]
    #[arg(id = "output", hide_env_values = true, hide_possible_values = true)]
    pub asked: output::RequestedFormat,
    /// `asked`, if it is none of those that only one command has.
    #[arg(skip)]
    pub output: output::Format,
    /// What to log to stderr: a tracing filter, such as info or raft_node=debug
    #[arg(long, env = "ARES_LOG", global = true, value_name = "FILTER", default_value = "")]
    #[arg(hide_env_values = true, hide_default_value = true)]
    pub log: String,
}
