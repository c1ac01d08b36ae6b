//! `ares doctor --bundle`: one text file for a bug report, which its sender can read first. A source that fails leaves
//! its error in its section, so the bundle also works while the cluster is down.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use client::config::{self, format_key};
use client::connect::local_replica::{data_dir, list_setting, setting};
use client::global::Global;
use client::user_text::excerpt::Source;
use job_runtime::own_binary;
use serde_json::Value;

use super::redact::{REDACTED, redact};
use crate::daemon::lifecycle::Service;
use crate::daemon::setup::agent_servers;

const UNITS: [&str; 4] = ["ares-replica", "ares-agent", "ares-gate", "ares-backup"];
/// None of these prints a job's command, variables or output.
const QUERIES: [&str; 7] = [
    "version -o json",
    "cluster status -o json",
    "nodes -o jsonl",
    "node health -o table",
    "queue -o table",
    "reservation list -o table",
    SITE_QUERY,
];
const SITE_QUERY: &str = "site export -o json";
const QUERY_TIMEOUT_S: u64 = 10;
const SECRET_OPTIONS: [&str; 2] = ["join-token", "env"];
const SECRET_DEFAULTS: [&str; 3] = ["env", "container-env", "label"];
/// Log lines that can quote variables or tokens: audit records, and errors in a configuration file with their excerpts.
const PRIVATE_LOG_MARKERS: [&str; 5] = ["\"before\":", "\\\"before\\\":", ".toml, line ", " | ", "join-token"];

/// `checks` is the report of `ares doctor -o json`.
pub(super) fn collect(checks: &Value, global: &Global, agent_dir: Option<&Path>) -> String {
    let mut secrets = Vec::from_iter(std::env::var("ARES_JOIN_TOKEN"));
    let mut sections = vec![("ares doctor -o json".to_owned(), format!("{checks:#}"))];
    for service in Service::ALL {
        let file = service.file();
        secrets.extend(configured_secrets(&file));
        sections.push((file.display().to_string(), settings(service, &file)));
    }
    let mut servers = global.server.clone();
    if let Some(dir) = agent_dir.filter(|_| servers.is_empty()) {
        servers = agent_servers(dir).unwrap_or_default();
    }
    for (words, output) in QUERIES.into_iter().zip(query_all(&servers, global)) {
        let text = match output {
            Ok(site) if words == SITE_QUERY => without_default_values(&site, &mut secrets),
            Ok(text) | Err(text) => text,
        };
        sections.push((format!("ares {words}"), text));
    }
    for unit in UNITS {
        // The identifiers leave out what jobs log, which systemd may attribute to the agent's unit.
        let filter = ["--unit", unit, "--identifier=ares", "--identifier=systemd", "--lines=2000"];
        sections.push((format!("journal of {unit}"), journal(&filter)));
    }
    sections.push(("kernel warnings".to_owned(), journal(&["--dmesg", "--priority=warning", "--lines=200"])));
    let text: String = sections.iter().map(|(title, text)| format!("===== {title}\n{}\n\n", text.trim_end())).collect();
    redact(&text, &secrets)
}

/// The secrets that a service's file contains or leads to.
fn configured_secrets(file: &Path) -> Vec<String> {
    let mut secrets = list_setting(file, "join-token");
    secrets.extend(list_setting(file, "env").iter().filter_map(|pair| Some(pair.split_once('=')?.1.to_owned())));
    secrets.extend(setting(file, "webhook-url-file").and_then(|path| fs::read_to_string(path).ok()));
    secrets.extend(data_dir(file).and_then(|dir| fs::read_to_string(dir.join("join-token")).ok()));
    secrets
}

/// A service's settings. Comments and the values of unknown keys are left out too, since they may be secrets.
fn settings(service: Service, file: &Path) -> String {
    let source = match Source::from_path(file) {
        Ok(source) => source,
        Err(failure) => return failure.message,
    };
    let Ok(entries) = config::parse(&source) else { return "invalid TOML: see ares config check".to_owned() };
    let command = service.command();
    let mut text = String::new();
    for entry in entries {
        let name = entry.name();
        let is_known = command.get_arguments().any(|option| option.get_long() == Some(name.as_str()));
        let value = match config::scalars(&name, &entry.value) {
            Ok(values) if is_known && !SECRET_OPTIONS.contains(&name.as_str()) => values.join(", "),
            _ => REDACTED.to_owned(),
        };
        text += &format!("{} = {value}\n", format_key(&entry.key));
    }
    text
}

/// Runs the queries at once, so that a cluster without a leader costs one timeout.
fn query_all(servers: &[String], global: &Global) -> [Result<String, String>; QUERIES.len()] {
    let query = |words: &str| {
        let mut command = own_binary::command();
        command.args(words.split(' ')).env("ARES_TIMEOUT", global.timeout.unwrap_or(QUERY_TIMEOUT_S).to_string());
        if !servers.is_empty() {
            command.env("ARES_SERVER", servers.join(","));
        }
        capture(command.env("ARES_CLUSTER", &global.cluster_id))
    };
    std::thread::scope(|scope| {
        let threads = QUERIES.map(|words| scope.spawn(move || query(words)));
        threads.map(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}

/// Moves the values of the variables and labels that every job gets from the exported site to `secrets`.
fn without_default_values(site: &str, secrets: &mut Vec<String>) -> String {
    let mut site: Value = serde_json::from_str(site).unwrap_or_default();
    for key in SECRET_DEFAULTS {
        let table = site.pointer_mut(&format!("/defaults/{key}")).and_then(Value::as_object_mut);
        for value in table.into_iter().flat_map(|table| table.values_mut()) {
            secrets.extend(value.as_str().map(str::to_owned));
            *value = REDACTED.into();
        }
    }
    format!("{site:#}")
}

fn journal(filter: &[&str]) -> String {
    let mut command = Command::new("journalctl");
    let (Ok(log) | Err(log)) = capture(command.args(["--no-pager", "--output=short-iso"]).args(filter));
    let is_private = |line: &str| PRIVATE_LOG_MARKERS.iter().any(|marker| line.contains(marker));
    log.lines().map(|line| if is_private(line) { REDACTED } else { line }).collect::<Vec<_>>().join("\n")
}

/// A command's stdout. If it fails, all that it printed.
fn capture(command: &mut Command) -> Result<String, String> {
    let output = command.stdin(Stdio::null()).output().map_err(|error| format!("cannot run it: {error}"))?;
    let [stdout, stderr] = [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes).into_owned());
    if output.status.success() { Ok(stdout) } else { Err(format!("{stdout}{stderr}{}", output.status)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_daemons_config_file_is_shown_without_its_secrets() {
        let dir = tempfile::tempdir().unwrap();
        let (file, hook) = (dir.path().join("agent.toml"), dir.path().join("hook"));
        fs::write(&hook, "https://PLANTED.example\n").unwrap();
        fs::write(dir.path().join("join-token"), "PLANTED-kept").unwrap();
        let text = format!(
            "dir = {:?}\nlabel = ['rack=r1']\njoin_token = 'PLANTED-join' # PLANTED\njoin-tokn = 'PLANTED'\n\
             env = ['KEY=PLANTED-value']\nwebhook-url-file = {hook:?}",
            dir.path()
        );
        fs::write(&file, text).unwrap();
        let shown = settings(Service::Agent, &file);
        assert!(shown.contains("label = rack=r1\n") && !shown.contains("PLANTED"), "{shown}");
        let log = "PLANTED-join PLANTED-kept PLANTED-value https://PLANTED.example";
        assert_eq!(redact(log, &configured_secrets(&file)), [REDACTED; 4].join(" "));

        for text in ["join-token = PLANTED", "env = { KEY = 'PLANTED' }"] {
            fs::write(&file, text).unwrap();
            assert!(!settings(Service::Agent, &file).contains("PLANTED"), "{text}");
        }
    }
}
