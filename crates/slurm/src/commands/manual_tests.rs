//! Checks sbatch, srun and salloc against the table of Slurm's options and input variables.

use super::ALL;
use crate::options::getopt::{Program, Support};
use crate::options::spellings::parse_variables;

/// The name, command and treatment of each entry.
fn entries() -> impl Iterator<Item = (&'static str, &'static Program, &'static str)> {
    include_str!("manual_tests.txt").lines().filter(|row| !row.starts_with('#')).flat_map(|row| {
        let [name, commands, treatment] = row.split(" | ").collect::<Vec<_>>()[..] else { panic!("{row}") };
        let program = |command: &str| ALL.iter().find(|(program, _)| program.name == command).unwrap().0;
        commands.split(' ').map(move |command| (name, program(command), treatment))
    })
}

fn support(program: &Program, name: &str) -> Support {
    program.all().find(|option| option.long == name).unwrap_or_else(|| panic!("{} --{name}", program.name)).here
}

#[test]
fn each_option_in_the_slurm_manual_has_its_expected_support_level() {
    for (spellings, program, treatment) in entries().filter(|(name, ..)| name.starts_with('-')) {
        let (long, short) = spellings.split_once(' ').unwrap_or((spellings, ""));
        let name = long.trim_matches(['-', '[', '=', ']']);
        let actual = match support(program, name) {
            Support::Yes | Support::But(_) => "works",
            Support::Idle => "ignored: ",
            Support::Warns(_) => "warns",
            Support::No(_) => "refused",
        };
        assert!(treatment.starts_with(actual), "{} {long}", program.name);

        let value = if long.ends_with('=') { " 1" } else { "" };
        let mut forms = vec![format!("--{name}{value}")];
        forms.extend(long.contains('=').then(|| format!("--{name}=1")));
        forms.extend((!short.is_empty()).then(|| format!("{short}{value}")));
        for form in forms {
            let line = program.read(form.split(' ').chain(["command"]).map(str::to_owned));
            let parsed = line.ok().map(|line| line.has(name) && line.operands == ["command"]);
            assert_eq!(parsed, (treatment != "refused").then_some(true), "{} {form}", program.name);
        }
    }
}

#[test]
fn each_variable_in_the_slurm_manual_is_treated_like_its_option() {
    for (variable, program, treatment) in entries().filter(|(name, ..)| !name.starts_with('-')) {
        let environment = |name: &str| (name == variable).then(|| "gpu:1".to_owned());
        let option = treatment.strip_prefix("--");
        assert_eq!(
            program.options_from_env(environment).options.first().map(|option| option.name),
            option,
            "{variable}"
        );
        let is_refused = option.is_some_and(|name| matches!(support(program, name), Support::No(_)));
        assert_eq!(parse_variables(program, environment).is_err(), is_refused, "{variable}");
    }
}

#[test]
fn nodes_link_every_command() {
    assert_eq!(ALL.map(|(program, _)| program.name), job_runtime::slurm_env::PROGRAMS);
}
