//! The agent with real processes: a leader played by the test, agents and shims in processes of their own, which are
//! killed and stopped. The binary is agent, shim and test at once, so it brings its own small harness: names are
//! sentences, arguments filter them. `--ignored` and `--include-ignored` mean what they mean to other test programs.

mod artifacts;
mod attachments;
mod basics;
mod blocked_kills;
mod commands;
mod containers;
mod delayed_start;
mod disks;
mod fake_leader;
mod frameworks;
mod harness;
mod health;
mod hung_data_dir;
mod inherited_limits;
mod leases;
mod limits;
mod other_agents;
mod preflight;
mod reattach;
mod released;
mod shared_data_dir;
mod slow_leader;
mod starts;
mod steps;
mod successive_jobs;
mod test_node;
mod zygote;

use std::ffi::OsString;
use std::future::Future;
use std::process::ExitCode;
use std::time::Instant;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

type Test = (&'static str, fn());

/// Runs an async test in a runtime of its own.
fn block_on(test: impl Future<Output = ()>) {
    tokio::runtime::Builder::new_multi_thread().worker_threads(2).enable_all().build().unwrap().block_on(test);
}

#[macro_export]
macro_rules! tests {
    ($($name:ident),* $(,)?) => {
        pub const TESTS: &[(&str, fn())] = &[$((stringify!($name), || $crate::block_on($name()))),*];
    };
}

fn main() -> ExitCode {
    let args: Vec<OsString> = std::env::args_os().skip(1).collect();
    match args.first().and_then(|arg| arg.to_str()) {
        Some(test_node::SHIM) => std::process::exit(gpu_agent::shim::main(&args[1..])),
        Some(test_node::AGENT) => {
            let words: Vec<String> = args[1..].iter().map(|arg| arg.to_string_lossy().into_owned()).collect();
            std::process::exit(test_node::agent_main(&words))
        }
        _ => {}
    }
    let filters: Vec<String> =
        args.iter().map(|arg| arg.to_string_lossy().into_owned()).filter(|arg| !arg.starts_with('-')).collect();
    let all: Vec<Test> = [
        basics::TESTS,
        reattach::TESTS,
        attachments::TESTS,
        leases::TESTS,
        disks::TESTS,
        zygote::TESTS,
        hung_data_dir::TESTS,
        delayed_start::TESTS,
        blocked_kills::TESTS,
        shared_data_dir::TESTS,
        starts::TESTS,
        successive_jobs::TESTS,
        commands::TESTS,
        artifacts::TESTS,
        other_agents::TESTS,
        frameworks::TESTS,
        inherited_limits::TESTS,
        preflight::TESTS,
        slow_leader::TESTS,
        limits::TESTS,
        health::TESTS,
        containers::TESTS,
        steps::TESTS,
    ]
    .concat();
    if let [mode, wanted] = &args[..]
        && mode == harness::RUN_ONE
    {
        let (_, test) = all.iter().chain(released::TESTS).find(|(name, _)| wanted == name).expect("a test's name");
        test();
        return ExitCode::SUCCESS;
    }
    let flag = |flag: &str| args.iter().any(|arg| arg == flag);
    let (all, ignored) = match (flag("--ignored"), flag("--include-ignored")) {
        (true, _) => (released::TESTS.to_vec(), all.len()),
        (_, true) => ([&all, released::TESTS].concat(), 0),
        _ => (all, released::TESTS.len()),
    };
    if flag("--list") {
        all.iter().for_each(|(name, _)| println!("{name}: test"));
        return ExitCode::SUCCESS;
    }
    let chosen: Vec<Test> = all
        .into_iter()
        .filter(|(name, _)| filters.is_empty() || filters.iter().any(|filter| name.contains(filter.as_str())))
        .collect();
    let all_began = Instant::now();
    let failed = harness::run_all(&chosen);
    failed.iter().for_each(|name| println!("failed: {name}"));
    // As other test programs say it: `.ci/run` reads it.
    let (word, passed) = (if failed.is_empty() { "ok" } else { "FAILED" }, chosen.len() - failed.len());
    let seconds = all_began.elapsed().as_secs_f64();
    println!(
        "\ntest result: {word}. {passed} passed; {} failed; {ignored} ignored; finished in {seconds:.2}s",
        failed.len()
    );
    if failed.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
}
