//! `ares site import`: translates a Slurm configuration into a site file.
//!
//! `conf` and `sacctmgr` read the files into records of settings. The other modules translate them, and note on each
//! setting what became of it. `catalog` judges the settings that they leave, so `report` lists every one.

mod account_limits;
mod accounts;
mod catalog;
mod cluster;
mod conf;
mod implied;
mod job_defaults;
mod limits;
mod names;
mod nodes;
mod partitions;
mod priorities;
mod qos_limits;
mod record;
mod report;
mod rules;
mod sacctmgr;
mod tenants;
#[cfg(test)]
mod tests;
mod tiers;
mod values;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use serde_json::{Value, json};
use vocabulary::site::{DEFAULTS, LICENSES, PARTITIONS, POLICY, PRIORITIES, ROLES, RULES, TENANTS};

use super::export;
use crate::exit::{Failure, Outcome};
use crate::output::{self, Format};
use crate::user_text::excerpt::{Source, with_line_feeds};
use crate::user_text::file;
use accounts::Accounts;
use cluster::Cluster;
use nodes::Nodes;
use priorities::{Classes, QosTable};
use qos_limits::QosLimits;
use record::{Kind, Record};
use rules::Rules;

#[derive(Debug, clap::Args)]
#[command(after_help = "\
It needs no cluster and changes nothing. Comments in the output give each node's
labels, and say what became of every setting.

EXAMPLES:
  ares site import /etc/slurm/slurm.conf >site.toml
  ares site import slurm.conf --accounts accounts.cfg --qos qos.txt >site.toml")]
pub(super) struct Args {
    /// Slurm's configuration file; the files that it includes, and cgroup.conf beside it, are read too
    #[arg(value_name = "SLURM_CONF")]
    slurm_conf: PathBuf,
    /// Slurm's generic resources [default: gres.conf beside SLURM_CONF, if it exists]
    #[arg(long, value_name = "FILE")]
    gres: Option<PathBuf>,
    /// The file that `sacctmgr dump CLUSTER file=FILE` wrote
    #[arg(long, value_name = "FILE")]
    accounts: Option<PathBuf>,
    /// The output of `sacctmgr show qos -P`
    #[arg(long, value_name = "FILE")]
    qos: Option<PathBuf>,
}

struct Import {
    objects: Vec<export::Object>,
    nodes: Nodes,
    /// For slurm.toml on the login nodes.
    interactive_step: bool,
}

pub(super) fn run(args: &Args, format: Format) -> Outcome {
    let records = read(args)?;
    let import = translate(&records)?;
    match format {
        Format::Table => output::data(&report::to_toml(&import, &records)),
        Format::Json | Format::Jsonl => output::json(&report::to_json(&import, &records)),
        Format::Name => import.objects.iter().for_each(|object| output::data_line(object.path())),
    }
    eprintln!("{}", report::summary(&records));
    Ok(ExitCode::SUCCESS)
}

fn read(args: &Args) -> Result<Vec<Record>, Failure> {
    let mut records = conf::read_slurm_conf(&args.slurm_conf)?;
    let beside = |name: &str| Some(args.slurm_conf.with_file_name(name)).filter(|path| path.exists());
    let others = [(Kind::Gres, args.gres.clone().or(beside("gres.conf"))), (Kind::Cgroup, beside("cgroup.conf"))];
    for (kind, path) in others {
        if let Some(path) = path {
            let read = conf::read_other_conf(&path, kind, &records)?;
            records.extend(read);
        }
    }
    if let Some(path) = &args.accounts {
        records.extend(sacctmgr::parse_dump(&read_source(path)?)?);
    }
    if let Some(path) = &args.qos {
        records.extend(sacctmgr::parse_qos(&read_source(path)?)?);
    }
    records.push(implied::record(args.slurm_conf.display().to_string(), &records));
    Ok(records)
}

/// Tolerates invalid UTF-8, since Slurm accepts comments and descriptions in any encoding.
fn read_source(path: &Path) -> Result<Source, Failure> {
    Ok(Source { name: path.display().to_string(), text: with_line_feeds(file::printed(path)?) })
}

fn translate(records: &[Record]) -> Result<Import, Failure> {
    let mut site = json!({});
    let cluster = Cluster::new(records);
    let qos = QosTable::new(records);
    let accounts = Accounts::new(records, &qos)?;
    let mut nodes = Nodes::new(records)?;
    let partitions = partitions::read(records, &nodes)?;
    let classes = Classes::new(&accounts, &qos, &cluster);
    let qos_limits = QosLimits::new(&qos, &classes, &partitions);
    // The widest rules come first, since the last ones are lost if there are too many.
    let mut rules = Rules::default();
    cluster.translate(&accounts, &mut rules, &mut site);
    tenants::translate(&accounts, &cluster, &mut site);
    partitions::translate(&partitions, &accounts, &qos, &classes, &mut nodes, &mut rules, &mut site);
    tiers::translate(&partitions, &classes, &cluster, &mut rules, &mut site);
    qos_limits.translate(&mut rules);
    job_defaults::translate(&cluster, &partitions, &mut rules);
    classes.translate(&accounts, &qos, &mut rules, &mut site);
    account_limits::translate(&accounts, &qos_limits, &cluster, &mut rules, &mut site);
    rules.write(&mut site);
    nodes.add_features_and_devices(records)?;
    cluster.report_confinement(records);
    let interactive_step = cluster.translate_interactive_step();
    records.iter().for_each(catalog::judge_remaining);
    Ok(Import { objects: objects(&site), nodes, interactive_step })
}

/// In file order.
fn objects(site: &Value) -> Vec<export::Object> {
    let mut objects = Vec::new();
    for section in [POLICY, DEFAULTS, TENANTS, PRIORITIES, PARTITIONS, RULES, LICENSES, ROLES] {
        let Some(table) = site[section].as_object() else { continue };
        let object = |name: &str, value: &Value| export::Object { section, name: name.into(), value: value.clone() };
        match section {
            POLICY | DEFAULTS => objects.push(object("", &site[section])),
            _ => objects.extend(table.iter().map(|(name, value)| object(name, value))),
        }
    }
    objects
}
