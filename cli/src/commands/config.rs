//! `ares config`: shows and sets the user's own settings, and judges the file of a service.

use std::path::PathBuf;
use std::process::ExitCode;

use client::connect::{address, parse_ca};
use client::exit::{Failure, Outcome};
use client::global::Global;
use client::job::environment::Export;
use client::output::{self, Format, Row};
use client::settings::{self, Key, Settings};
use serde_json::json;

#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true)]
#[command(after_help = "\
Environment variables such as ARES_SERVER override these settings, and
command-line options override both. For the defaults of jobs, see `ares init`.
For cluster-wide settings, see `ares policy`, `ares tenant` and `ares priority`.

EXAMPLES:
  ares config                   # show all settings and where they come from
  ares config server gpu1:7401  # use this cluster
  ares config server \"\"         # unset a setting
  ares config check             # validate /etc/ares/server.toml and agent.toml")]
pub struct Args {
    #[command(subcommand)]
    verb: Option<Verb>,
    /// Setting to show or change
    #[arg(value_name = "KEY")]
    key: Option<Key>,
    /// New value; "" unsets it
    #[arg(value_name = "VALUE")]
    value: Option<String>,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    /// Validate a service's configuration file (by default /etc/ares/server.toml and agent.toml)
    Check {
        /// File to validate; its name must indicate the service, such as my-agent.toml
        #[arg(value_name = "FILE")]
        file: Option<PathBuf>,
    },
}

pub fn run(args: Args, global: Global) -> Outcome {
    if let Some(Verb::Check { file }) = args.verb {
        return crate::daemon::config_check::run(file);
    }
    match (args.key, args.value) {
        (Some(key), Some(value)) => {
            check(key, &value)?;
            settings::set(key, &value)?;
            if let Some(now) = key.variable_value().filter(|now| *now != value) {
                eprintln!("{}={now} overrides this setting.", key.variable());
            }
        }
        (Some(key), None) => show(&global, &[key])?,
        (None, _) => show(&global, &Key::ALL)?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Refuses invalid values here, so that they don't break each later command.
fn check(key: Key, value: &str) -> Result<(), Failure> {
    match key {
        _ if value.is_empty() => Ok(()),
        Key::Start => settings::parse_start(value).map(drop),
        Key::Export => Export::parse(value).map(drop),
        Key::Server => value.split(',').try_for_each(|server| address(server.trim()).map(drop)),
        Key::Ca => parse_ca("ca", value).map(drop),
    }
}

fn show(global: &Global, keys: &[Key]) -> Result<(), Failure> {
    let (kept, path) = (Settings::load()?, settings::path());
    let file = path.map(|path| path.display().to_string()).unwrap_or_default();
    let row = |key: Key| {
        let (value, from) = match (key.variable_value(), kept.get(key)) {
            (Some(value), _) => (Some(value).filter(|value| !value.is_empty()), key.variable()),
            (None, Some(value)) => (Some(value.to_owned()), file.as_str()),
            (None, None) => {
                settings::site_default(key).map_or((None, "default"), |value| (Some(value), settings::SYSTEM_FILE))
            }
        };
        Row {
            name: value.clone().unwrap_or_default(),
            cells: vec![key.name().to_owned(), value.clone().unwrap_or_else(|| "-".to_owned()), from.to_owned()],
            json: json!({ "key": key.name(), "value": value, "from": from }),
        }
    };
    let rows: Vec<Row> = keys.iter().copied().map(row).collect();
    match (global.output, keys) {
        // The value alone, for scripts.
        (Format::Table, [_]) => rows.iter().for_each(|row| output::data_line(&row.name)),
        _ => output::rows(global.output, &["KEY", "VALUE", "FROM"], rows),
    }
    Ok(())
}
