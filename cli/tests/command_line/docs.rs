//! The generated parts of docs/reference/ match the program. With ARES_WRITE_DOCS set, they are rewritten instead.

use std::collections::BTreeMap;
use std::path::Path;

use crate::harness::{ares, run};
use proto::Rpc;
use proto::rpc::{Caller, Proof, Rule};

#[test]
fn cli_reference_lists_the_current_exit_codes_variables_and_reasons() {
    let help = |topic: &str| format!("```text\n{}```\n", run(ares(&["help", topic])).ok().out);
    compare(
        "docs/reference/cli.md",
        &[
            ("exit-codes", help("exit-codes")),
            ("environment", help("environment")),
            ("why", codes()),
            ("reasons", reasons()),
        ],
    );
}

#[test]
fn access_control_reference_lists_the_current_roles_and_calls() {
    compare("docs/reference/access-control.md", &[("roles", roles()), ("calls", calls())]);
}

/// Editors read it from the repository, without a program.
#[test]
fn the_job_file_schema_is_current() {
    compare_with("docs/job.schema.json", |_| run(ares(&["help", "job-schema"])).ok().out);
}

#[test]
fn the_site_schema_is_current() {
    compare_with("docs/site.schema.json", |_| run(ares(&["site", "schema"])).ok().out);
}

fn compare(name: &str, parts: &[(&str, String)]) {
    compare_with(name, |page| parts.iter().fold(page.to_owned(), |page, (mark, text)| with_part(&page, mark, text)));
}

fn compare_with(name: &str, wanted: impl FnOnce(&str) -> String) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("..").join(name);
    let page = std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{name}: {error}"));
    let wanted = wanted(&page);
    if std::env::var_os("ARES_WRITE_DOCS").is_some() {
        std::fs::write(&path, &wanted).unwrap_or_else(|error| panic!("{name}: {error}"));
        return;
    }
    assert!(
        page == wanted,
        "{name} is behind the program: run this test with ARES_WRITE_DOCS=1 and look at the change"
    );
}

/// The options that a help text lists.
fn flags_in(help: &str) -> Vec<&str> {
    let entries = help.lines().filter(|line| line.starts_with("  -") || line.starts_with("      --"));
    entries.filter_map(|line| line.split_whitespace().find(|word| word.starts_with("--"))).collect()
}

#[test]
fn every_command_and_topic_has_help() {
    let top = run(ares(&["help"])).ok();
    let names =
        top.out.split(" commands:\n").skip(1).flat_map(|group| group.lines().take_while(|line| !line.is_empty()));
    let names: Vec<&str> =
        names.filter(|line| !line.starts_with("   ")).filter_map(|line| line.split_whitespace().next()).collect();
    assert!(names.len() >= 19 && names.contains(&"dev"), "{names:?}");
    let page = include_str!("../../../docs/reference/cli.md");
    for name in names {
        run(ares(&["help", name])).ok().shows(&[&format!("Usage: ares {name}")]);
        let (all, common) = (run(ares(&["help", name])).out, run(ares(&[name, "--help"])).ok().out);
        let all = flags_in(&all);
        assert!(flags_in(&common).iter().all(|flag| all.contains(flag)), "{name}");
        assert!(page.contains(&format!("`{name}")), "docs/reference/cli.md does not tell of {name}");
    }
    assert_eq!(run(ares(&["help", "scripting"])).ok().out, include_str!("../../../docs/guide/scripting.md"));
    assert!(run(ares(&["submit", "-h"])).ok().shows(&["--gpus"]).out.lines().count() <= 24);
    assert!(!run(ares(&["--help"])).ok().out.contains("\n  lock "));
    assert!(!flags_in(&run(ares(&["submit", "--gpu-ids=index", "--help"])).ok().out).contains(&"--gpu-ids"));
    run(ares(&["help", "submit"])).ok().shows(&["--gpu-ids"]);
    run(ares(&["help", "lock", "run"])).ok().shows(&["Usage: ares lock run"]);
}

/// Every flag that the help lists next to a variable must exist.
#[test]
fn every_flag_in_the_environment_help_exists() {
    let environment = run(ares(&["help", "environment"])).ok().out;
    let flags: Vec<&str> = environment
        .split_whitespace()
        .filter(|word| word.starts_with("--"))
        .map(|word| word.trim_end_matches([',', '.', ':']))
        .collect();
    assert!(flags.len() >= 7, "{flags:?}");
    let helps = ["submit", "server", "agent"].map(|command| run(ares(&["help", command])).ok().out);
    for flag in flags {
        let named = |help: &String| help.split_whitespace().any(|word| word == flag);
        assert!(helps.iter().any(named), "no command has {flag}");
    }
}

/// The page with the part behind this mark replaced, up to the next heading or the end.
fn with_part(page: &str, mark: &str, text: &str) -> String {
    let mark = format!("<!-- {mark} -->\n");
    let (before, after) = page.split_once(&mark).unwrap_or_else(|| panic!("the page has no {mark:?}"));
    let rest = after.find("\n## ").map(|at| &after[at..]).unwrap_or_default();
    format!("{before}{mark}{text}{rest}")
}

fn codes() -> String {
    let mut table = "| code | what keeps the job waiting | what to do |\n|---|---|---|\n".to_owned();
    for (code, meaning, advice) in scheduling::explain::reason::CODES {
        table.push_str(&format!("| {code} | {meaning} | {advice} |\n"));
    }
    table
}

fn reasons() -> String {
    let mut table = "| reason | status | what to do |\n|---|---|---|\n".to_owned();
    for reason in proto::reason::ALL {
        table.push_str(&format!("| {} | {:?} | {} |\n", reason.name, reason.code, reason.advice));
    }
    table
}

/// What the calls of an open cluster must carry.
fn calls() -> String {
    let rows = [(Proof::Nothing, "nothing"), (Proof::Token, "the join token")];
    rules("what a call must carry", &rows, |rule| rule.proof, |_| true)
}

/// The callers that replicas of a secure cluster admit.
fn roles() -> String {
    let rows = [
        (Caller::Anyone, "any program"),
        (Caller::Viewer, "viewers"),
        (Caller::User, "users"),
        (Caller::Owner, "the owners of the job and of its tenant, and operators"),
        (Caller::Attempt, "the job itself, its user, and admins"),
        (Caller::Operator, "operators"),
        (Caller::Admin, "admins"),
        (Caller::Machine, "agents"),
        (Caller::Invited, "replicas that join"),
        (Caller::Replica, "replicas"),
    ];
    rules(
        "open to",
        &rows,
        |rule| rule.caller,
        |service| !["AgentLogs", "AgentFiles", "AgentSteps", "AgentTrees"].contains(&service),
    )
}

/// The calls by one part of their rules, a service's name alone where all of its calls are alike.
fn rules<T: PartialEq>(head: &str, rows: &[(T, &str)], part: fn(Rule) -> T, is_listed: fn(&str) -> bool) -> String {
    let mut services: BTreeMap<&str, Vec<(&str, T)>> = BTreeMap::new();
    for rpc in Rpc::ALL {
        let own = rpc.path().trim_start_matches('/').trim_start_matches("ares.v1.");
        let (service, call) = own.split_once('/').expect("a service and a call");
        if is_listed(service) {
            services.entry(service).or_default().push((call, part(rpc.rule())));
        }
    }
    let mut table = format!("| {head} | calls |\n|---|---|\n");
    for (wanted, words) in rows {
        let of_service = |(service, all): (&&str, &Vec<(&str, T)>)| {
            let names: Vec<&str> = all.iter().filter(|(_, its)| its == wanted).map(|(call, _)| *call).collect();
            match names.len() {
                0 => None,
                some if some == all.len() => Some(format!("all of {service}")),
                _ => Some(format!("{service}: {}", names.join(", "))),
            }
        };
        let found: Vec<String> = services.iter().filter_map(of_service).collect();
        table.push_str(&format!("| {words} | {} |\n", found.join("; ")));
    }
    table
}
