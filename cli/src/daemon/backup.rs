//! `ares backup`: copies of the whole cluster. `save`, `rotate` and `confirm` ask a running cluster;
//! `inspect` and `restore` need only files.

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use client::commands::cluster::restore_hold;
use client::connect::{address, client_of, client_with_token, local_replica, runtime};
use client::exit::{FAILURE, Failure, Outcome};
use client::global::Global;
use client::output::{self, Format};
use gpu_agent::sys::file_size;
use job_runtime::atomic_file::{self, DEFAULT_MODE, Durability};
use proto::{Client, Secret, v1};
use raft_node::backup::{self, Restore};
use raft_node::replica::Peer;
use serde_json::json;
use statemachine::storage::Snapshot;

use super::backup_key;
use super::backup_rotation::Rotation;
use super::lifecycle::{CA_KEY, Service};
use super::new_group::{failure, failure_in_dir, next_steps, print, report};

#[derive(Debug, clap::Args)]
#[command(after_help = "\
EXAMPLES:
  ares backup rotate /var/backups/ares --keep 14
  ares backup inspect ./backup
  ares backup restore ./backup --dir ./restored
  ares backup confirm")]
pub struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, clap::Subcommand)]
enum Verb {
    /// Back up the running cluster, including every change acknowledged so far
    Save {
        /// Directory to create, atomically; must not exist. Keep it private: it contains jobs' environment variables
        path: PathBuf,
        /// The cluster's join token, from a replica's DIR/env
        #[arg(long, env = "ARES_JOIN_TOKEN", hide_env_values = true, default_value = "", hide_default_value = true)]
        join_token: Secret,
        /// Include the CA key (DIR/ca.key on a replica), needed to restore a secure cluster. It grants full admin access
        #[arg(long, value_name = "FILE")]
        ca_key: Option<PathBuf>,
    },
    /// Add a verified backup to a directory, then delete the oldest; ares-backup.timer runs this
    #[command(after_help = "\
Run it on a replica's host, as the replica's account. The backup includes the
CA key of a secure cluster. It never fills the disk: if it does not fit, the
oldest backups make room, but the newest stays. Other failures delete nothing.")]
    Rotate {
        /// Existing directory for the backups. Keep it private: they grant full admin access
        path: PathBuf,
        /// How many backups to keep, including the new one
        #[arg(long, value_name = "N", default_value_t = 7, value_parser = clap::value_parser!(u16).range(1..))]
        keep: u16,
        /// The replica's directory [default: dir in /etc/ares/server.toml]
        #[arg(long, value_name = "DIR")]
        dir: Option<PathBuf>,
    },
    /// Verify a backup's checksums, digest and invariants, and summarize its contents
    Inspect {
        /// Backup directory
        path: PathBuf,
    },
    /// Restore a backup as the first replica of a new Raft group; needs no running cluster
    #[command(after_help = "\
Never start the old replicas again. The restored cluster keeps its ID but starts
a new generation, with higher fencing tokens.

Agents register again and report what has run since the backup. Until you run
`ares backup confirm`, no job starts, and a secure cluster refuses its users.
Jobs that are not in the backup are killed and must be submitted again.

Unless it was saved with --ca-key, a secure cluster's new replica starts only once an old one's ca.key is in its directory.")]
    Restore {
        /// Backup directory
        path: PathBuf,
        /// Data directory for the new replica; must be empty or not exist
        #[arg(long, value_name = "DIR")]
        dir: PathBuf,
        /// Address to listen on for clients and agents
        #[arg(long, default_value = "127.0.0.1:7401", value_name = "HOST:PORT")]
        listen: String,
        /// Address to listen on for other replicas
        #[arg(long, default_value = "127.0.0.1:7400", value_name = "HOST:PORT")]
        peer_listen: String,
        /// New generation number; must be higher than the backup's [default: minutes since 2026-01-01]
        #[arg(long, value_name = "N")]
        generation: Option<u32>,
        /// Turn a secure cluster into an open one, if every copy of ca.key is lost. An open cluster has no user
        /// authentication or encryption. Roles and tokens are dropped, and every agent must be restarted
        #[arg(long)]
        open: bool,
    },
    /// Confirm a restore, so that jobs start and users are admitted again
    #[command(after_help = "\
Check `ares nodes` against your own list of machines first: the backup does not
know of nodes that joined after it. If such a node is still running jobs, they
run twice at once.

In a secure cluster, run it as root on a replica's host. It first lists the
roles and tokens of the backup, and prints a code. Remove those that were
revoked since the backup, then repeat the command with the list's code.")]
    Confirm {
        /// The code of the list of roles and tokens that you have reviewed
        code: Option<String>,
        /// Nodes of the backup that are off, as names or ranges such as gpu[01-04]. Their attempts are marked lost
        #[arg(long, value_name = "NODES")]
        off: Vec<String>,
    },
}

pub fn run(args: Args, global: &Global) -> Outcome {
    file_size::raise();
    match args.verb {
        Verb::Save { path, join_token, ca_key } => save(&path, &join_token, ca_key.as_deref(), global),
        Verb::Rotate { path, keep, dir } => rotate(&path, keep, dir, global.clone()),
        Verb::Inspect { path } => inspect(&path, global),
        Verb::Restore { path, dir, listen, peer_listen, generation, open } => {
            let peer = Peer { peer_addr: fixed(&peer_listen)?, api_addr: fixed(&listen)? };
            if open && dir.join(CA_KEY).exists() {
                let what = format!("{} exists, so the cluster stays secure", dir.join(CA_KEY).display());
                return Err(Failure::usage(what).advise("omit --open, or remove the file"));
            }
            restore(&Restore { backup: &path, dir: &dir, peer, generation, opens: open }, global)
        }
        Verb::Confirm { code, off } => restore_hold::confirm(code.unwrap_or_default(), &off, global),
    }
}

/// An address with a fixed port: the group's membership stores it, so the system can't choose one later.
fn fixed(listen: &str) -> Result<String, Failure> {
    let listen = address(listen)?;
    match listen.ends_with(":0") {
        true => Err(Failure::usage(format!("{listen:?} names no port"))
            .advise("specify the port that clients and agents will connect to")),
        false => Ok(listen),
    }
}

fn save(path: &Path, join_token: &Secret, ca_key: Option<&Path>, global: &Global) -> Outcome {
    if join_token.is_empty() {
        return Err(Failure::no_join_token("a backup of the cluster"));
    }
    let client = client_with_token(global, join_token)?;
    let ca_key = ca_key.map(|file| backup_key::read(file, global)).transpose()?;
    let saved = download(&client, path, join_token)?;
    match ca_key {
        Some(key) => backup_key::add(path, &key)?,
        None if client.is_encrypted() => eprintln!("{}", backup_key::NOT_INCLUDED),
        None => {}
    }
    match global.output {
        Format::Json | Format::Jsonl => {
            output::json(&json!({ "path": path, "id": saved.id.to_string(), "bytes": saved.size() }))
        }
        Format::Name => output::data_line(path.display()),
        Format::Table => println!("{}: entry {}, {} bytes", path.display(), saved.id.0.index, saved.size()),
    }
    Ok(ExitCode::SUCCESS)
}

fn download(client: &Client, path: &Path, join_token: &Secret) -> Result<Snapshot, Failure> {
    runtime()?.block_on(async {
        let parts = client.save_snapshot(v1::SaveSnapshotRequest {}).await?;
        backup::receive(client, path, join_token, parts).await.map_err(failure)
    })
}

fn rotate(backups: &Path, keep: u16, replica_dir: Option<PathBuf>, mut global: Global) -> Outcome {
    let config = Service::Server.file();
    let replica_dir = replica_dir.or_else(|| local_replica::data_dir(&config)).ok_or_else(|| {
        Failure::usage(format!("cannot read dir from {}", config.display()))
            .advise("run this as the replica's account, or name its directory with --dir")
    })?;
    let (join_token, ca) = local_replica::use_cluster(&replica_dir, &mut global)?;
    let client = client_of(&global, &join_token, ca)?;
    let now = jiff::Timestamp::now();
    let rotation = Rotation { dir: backups, cluster_id: &global.cluster_id, keep: keep.into() };
    let save = |path: &Path| {
        download(&client, path, &join_token)?;
        if ca.is_some() {
            let key = replica_dir.join(CA_KEY);
            backup_key::add(path, &std::fs::read(&key).map_err(|error| file_error(&key, &error))?)?;
        }
        Ok(())
    };
    let verify = |path: &Path| {
        backup_key::load(path)?;
        backup::inspect(path).map(drop).map_err(failure)
    };
    let (path, deleted) = rotation.add(now, save, verify)?;
    let record = replica_dir.join(backup::LAST_BACKUP_FILE);
    atomic_file::write(&record, format!("{}\n", now.as_second()).as_bytes(), DEFAULT_MODE, Durability::Full)
        .map_err(|error| file_error(&record, &error))?;
    match global.output {
        Format::Json | Format::Jsonl => output::json(&json!({ "path": path, "deleted": deleted })),
        Format::Name => output::data_line(path.display()),
        Format::Table => {
            println!("Saved and verified {}", path.display());
            deleted.iter().for_each(|old| println!("Deleted {}", old.display()));
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn file_error(path: &Path, error: &std::io::Error) -> Failure {
    Failure::new(FAILURE, format!("{}: {error}", path.display()))
}

fn inspect(path: &Path, global: &Global) -> Outcome {
    let facts = backup::inspect(path).map_err(failure)?;
    let mut report = json!(facts);
    if let Some(map) = report.as_object_mut() {
        map.remove("wall_ms");
        map.insert("has_ca_key".to_owned(), json!(backup_key::load(path)?.is_some()));
        map.insert("time".to_owned(), json!(output::time(facts.wall_ms)));
    }
    print(&report, global.output);
    Ok(ExitCode::SUCCESS)
}

fn restore(wanted: &Restore, global: &Global) -> Outcome {
    let key = if wanted.opens { None } else { backup_key::load(wanted.backup)? };
    let restored = backup::restore(wanted).map_err(|error| failure_in_dir(error, wanted.dir))?;
    if let Some(key) = key.filter(|_| backup::awaits_key(wanted.dir)) {
        backup_key::add(wanted.dir, &key)?;
    }
    print(&report(&restored, wanted.dir), global.output);
    if matches!(global.output, Format::Table) {
        next_steps(&restored, wanted.dir, &wanted.peer).iter().for_each(|line| println!("{line}"));
    }
    Ok(ExitCode::SUCCESS)
}
