//! `run nightly`: the long runs one after the other, each with its part of the time.

use std::path::Path;
use std::process::{Command, ExitCode};
use std::time::{Duration, SystemTime};

use jepsen_style_tests::cluster::disk::Disk;
use jepsen_style_tests::faults::Prerequisite;

use crate::fault_runs;

#[derive(Debug, clap::Args)]
pub struct Nightly {
    /// Time of all runs together, without the builds
    #[arg(long, default_value_t = 6.0, value_parser = hours)]
    pub hours: f64,
    /// The first seed of each run [default: the time, so that each night has other seeds]
    #[arg(long)]
    pub seed: Option<u64>,
}

fn hours(text: &str) -> Result<f64, String> {
    let hours = text.parse().ok().filter(|hours| (0.01..=1_000.0).contains(hours));
    hours.ok_or_else(|| "it is a number from 0.01 to 1000".to_owned())
}

/// A run, and the arguments that repeat what failed in it.
struct Part {
    args: Vec<String>,
    again: String,
}

/// Simulations take half of the time, real processes the other half.
fn parts(seconds: f64, seed: u64, night: &Path, soak: bool) -> Vec<Part> {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let words = |line: &str| line.split(' ').map(str::to_owned).collect::<Vec<_>>();
    // This seed count is never reached. It makes `run` build the whole simulator with optimisations.
    let limits = format!("--seeds 100000000 --wall-seconds {} --jobs {cores} --keep-going", (seconds / 6.0) as u64);
    let simulation = |tier: &str| {
        let kept = night.join(tier);
        let mut args = words(&format!("sim --tier {tier} --seed {seed} {limits} --corpus"));
        args.push(kept.display().to_string());
        Part { args, again: format!("sim --tier {tier} --replay {}", kept.display()) }
    };
    let planted = Part { args: words("planted"), again: "planted".to_owned() };
    let federation = Part {
        args: words(&format!("sim --tier federation --seed {seed} {limits}")),
        again: "sim --tier federation --trace --seed SEED (printed above)".to_owned(),
    };
    let mut parts = vec![planted, simulation("core"), simulation("raft"), federation];
    if soak {
        let dir = night.join("soak");
        let mut args = words(&format!("soak --hours {:.3} --seed {seed} --dir", seconds / 7_200.0));
        args.push(dir.display().to_string());
        // A soak begins with the round of its seed.
        let (all, new) = (dir.join("soak.md"), night.join("again"));
        let again = format!("soak --hours 0.01 --dir {} --seed ROUND (in {})", new.display(), all.display());
        parts.push(Part { args, again });
    }
    parts
}

pub fn run(options: &Nightly) -> ExitCode {
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).as_ref().map_or(1, Duration::as_secs);
    let seed = options.seed.unwrap_or(now);
    let soak = Prerequisite::Network.available().and_then(|()| Disk::available());
    if let Err(why) = &soak {
        eprintln!("SKIPPED: no faults of real processes, they need root, networks and loop devices: {why}");
    }
    let mut failed = Vec::new();
    for part in parts(options.hours * 3_600.0, seed, &fault_runs().join(format!("nightly-{seed}")), soak.is_ok()) {
        println!("\n== jepsen-style-tests/run {}", part.args.join(" "));
        let ended = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/run")).args(&part.args).status();
        if !ended.is_ok_and(|status| status.success()) {
            failed.push(part);
        }
    }
    println!("\n{} of the runs failed", failed.len());
    for part in &failed {
        println!("  {}\n    again: jepsen-style-tests/run {}", part.args.join(" "), part.again);
    }
    if failed.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
