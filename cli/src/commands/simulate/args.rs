//! The options of `ares simulate`.

use std::path::PathBuf;

use trace_simulator::policy::Policy;

#[derive(Debug, clap::Args)]
#[command(after_help = after_help())]
pub struct Args {
    /// Jobs: id, submit_s, duration_s, gpus and, where known, gpu_milli, cpus, mem_mib, tenant, requested_s, gpu_type
    #[arg(long, value_name = "FILE", required_unless_present = "sacct")]
    pub(super) jobs: Option<PathBuf>,
    /// Machines: name, gpus and, where known, gpu_type, cpus, mem_mib
    #[arg(long, value_name = "FILE", required_unless_present = "sacct")]
    pub(super) nodes: Option<PathBuf>,
    /// What sacct -a -P prints of a Slurm cluster: shows what happened there beside what Ares would have done
    #[arg(long, value_name = "FILE")]
    #[arg(conflicts_with_all = ["jobs", "nodes", "policies", "seed", "saturate", "pooled", "window", "jitter"])]
    pub(super) sacct: Option<PathBuf>,
    /// With --sacct: what scontrol show node -o prints; else the machines are those on which jobs ran
    #[arg(long, requires = "sacct", value_name = "FILE")]
    pub(super) scontrol_nodes: Option<PathBuf>,
    /// A policy; several are printed side by side [default: default]
    #[arg(long = "policy", value_name = "NAME", value_parser = policy)]
    pub(super) policies: Vec<Policy>,
    /// For all that is drawn
    #[arg(long, default_value_t = 0, value_name = "N")]
    pub(super) seed: u64,
    /// Write the results also as a page that stands alone
    #[arg(long, value_name = "FILE")]
    pub(super) html: Option<PathBuf>,
    /// Write each job's wait as id,wait_s; with several policies wait_s:POLICY, with --sacct both waits
    #[arg(long, value_name = "FILE", conflicts_with = "saturate")]
    pub(super) waits: Option<PathBuf>,
    /// Fill the cluster with jobs drawn from the list until their demand is so many times its GPUs; nothing ends
    #[arg(long, value_name = "TIMES", value_parser = times)]
    pub(super) saturate: Option<u64>,
    /// With --saturate: the machines in the order of the list, not in one drawn by the seed
    #[arg(long, requires = "saturate")]
    pub(super) listed_order: bool,
    /// All machines serve all jobs, also where tenants are named as types of machines
    #[arg(long, conflicts_with = "saturate")]
    pub(super) pooled: bool,
    /// Only jobs submitted from the first second on and before the second one
    #[arg(long, value_name = "FROM..UNTIL", value_parser = window, conflicts_with = "saturate")]
    pub(super) window: Option<(u64, u64)>,
    /// Move each submission by 0 to so many seconds, drawn by the seed
    #[arg(long, default_value_t = 0, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(..=86_400))]
    #[arg(conflicts_with = "saturate")]
    pub(super) jitter: u64,
}

fn after_help() -> String {
    let policies = Policy::ALL.iter().map(|policy| format!("  {:<15} {}", policy.name, policy.about));
    format!(
        "Policies:\n{}\n\nFiles are tables with a head line, as programs and spreadsheets save them as text, plain or gzip; an \
         empty field is unknown. A tenant whose name is a type of machines has these for itself. docs/reference/simulator.md explains the figures.",
        policies.collect::<Vec<_>>().join("\n")
    )
}

fn policy(name: &str) -> Result<Policy, String> {
    let names = || Policy::ALL.map(|policy| policy.name).join(", ");
    Policy::by_name(name).ok_or_else(|| format!("no policy has this name; there are {}", names()))
}

/// Percent from a multiple such as 1.3.
fn times(text: &str) -> Result<u64, String> {
    let wanted = "it is not a number from 0.01 to 10 with at most two decimals, such as 1.3";
    let (whole, fraction) = text.split_once('.').unwrap_or((text, "0"));
    let digits = |text: &str| (1..=2).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_digit());
    let number = |text: &str| digits(text).then(|| text.parse::<u64>().ok()).flatten();
    let hundredths = number(fraction).map(|value| if fraction.len() == 1 { value * 10 } else { value });
    let percent = number(whole).zip(hundredths).map(|(whole, hundredths)| whole * 100 + hundredths);
    percent.filter(|percent| (1..=1_000).contains(percent)).ok_or_else(|| wanted.to_owned())
}

fn window(text: &str) -> Result<(u64, u64), String> {
    let bounds = text.split_once("..").and_then(|(from, until)| from.parse().ok().zip(until.parse().ok()));
    bounds.filter(|(from, until)| from < until).ok_or_else(|| "it is not two seconds such as 0..86400".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn multiples_and_windows() {
        assert_eq!((times("1.3"), times("2"), times("0.95"), times("10")), (Ok(130), Ok(200), Ok(95), Ok(1_000)));
        for wrong in ["", "-1", "1.333", "x", "0", "11", "1."] {
            assert!(times(wrong).is_err(), "{wrong}");
        }
        assert_eq!(window("5..9"), Ok((5, 9)));
        assert!(window("9..5").is_err() && window("5").is_err());
    }
}
