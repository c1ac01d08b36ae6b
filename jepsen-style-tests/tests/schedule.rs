//! A run or a kind of fault that no step of `.ci/run` starts would break unnoticed.

use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use clap::ValueEnum;
use jepsen_style_tests::faults::Fault;

/// Prints each step's group before its command, and before each line of the functions that the command names.
const LIST_COMMANDS: &str = r#"
    source .ci/steps.sh
    step_table | while read -r group _ _ _ command; do
        { echo "$command"; for word in $command; do declare -f -- "$word"; done; } | sed "s/^/$group /"
    done"#;

/// A call of `jepsen-style-tests/run` in a step.
struct Call {
    group: String,
    run: String,
    options: Vec<String>,
}

impl Call {
    fn faults_in(&self, option: &str) -> Option<Vec<Fault>> {
        let names = self.options.iter().skip_while(|word| *word != option).nth(1)?;
        Some(names.split(',').map(|name| Fault::from_str(name, false).expect("a kind of fault")).collect())
    }

    /// The kinds that must take effect for this call to pass.
    fn required_faults(&self) -> Vec<Fault> {
        let requested = match self.run.as_str() {
            "nemesis" => self.faults_in("--faults").unwrap_or_else(Fault::all),
            "secure" => Fault::of_secure(),
            _ => Vec::new(),
        };
        let optional = self.faults_in("--allow-skip").unwrap_or_default();
        requested.into_iter().filter(|fault| !optional.contains(fault)).collect()
    }
}

fn output_of(script: &str) -> String {
    let repository = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let output = Command::new("bash").args(["-c", script]).current_dir(repository).output().expect("bash starts");
    assert!(output.status.success(), "{output:?}");
    String::from_utf8(output.stdout).expect("text")
}

fn calls() -> Vec<Call> {
    let call_in = |line: &str| {
        let mut words = line.trim_end_matches(';').split_whitespace().map(str::to_owned);
        let group = words.next()?;
        words.find(|word| word == "jepsen-style-tests/run")?;
        Some(Call { group, run: words.next()?, options: words.collect() })
    };
    output_of(LIST_COMMANDS).lines().filter_map(call_in).collect()
}

#[test]
fn every_run_has_a_step() {
    let help = output_of("jepsen-style-tests/run --help");
    let commands = help.lines().skip_while(|line| *line != "Commands:").skip(1).take_while(|line| !line.is_empty());
    // A description continues on lines that are indented further.
    let names = commands.filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
    let runs: Vec<&str> = names.filter(|name| !["", "help"].contains(name)).collect();
    assert!(runs.contains(&"nemesis"), "the help was not understood: {runs:?}");

    // These options select other code than the plain run.
    let variants = ["planted --real", "nemesis --pairs", "sim raft", "sim federation"];
    let calls = calls();
    let has_step = |wanted: &str| {
        let (run, option) = wanted.split_once(' ').unwrap_or((wanted, ""));
        let has_option = |call: &Call| option.is_empty() || call.options.iter().any(|word| word == option);
        calls.iter().any(|call| call.run == run && has_option(call))
    };
    let missing: Vec<&str> = runs.into_iter().chain(variants).filter(|run| !has_step(run)).collect();
    assert!(missing.is_empty(), "no step of .ci/steps.sh starts {missing:?}");
}

#[test]
fn every_kind_of_fault_must_take_effect_in_the_faults_group() {
    let calls = calls();
    let required: BTreeSet<Fault> =
        calls.iter().filter(|call| call.group == "faults").flat_map(Call::required_faults).collect();
    let missing: Vec<&Fault> = Fault::value_variants().iter().filter(|fault| !required.contains(fault)).collect();
    assert!(missing.is_empty(), "no step of the faults group injects {missing:?}");
}
