//! `PROGRAM --help`: the options of a Slurm command, by how far Ares supports them.

use super::getopt::{Opt, Program, Support};

const WIDTH: usize = 100;

/// The help of a program: each of its options.
pub fn help(program: &Program) -> String {
    let mut options: Vec<&Opt> = Vec::new();
    for option in program.all() {
        if !options.iter().any(|other| other.long == option.long) {
            options.push(option);
        }
    }
    options.sort_by_key(|option| option.long);
    let of = |is_it: fn(Support) -> bool| options.iter().copied().filter(move |option| is_it(option.here));
    let mut text = format!("Usage: {} [OPTIONS]{}\n{}\n", program.name, program.operands, program.about);
    let as_there = of(|here| here == Support::Yes).map(typed).collect::<Vec<_>>();
    text.push_str(&section("As in Slurm:", &as_there));
    text.push_str(&remarks("With a difference:", of(|here| matches!(here, Support::But(_)))));
    let idle = of(|here| here == Support::Idle).map(typed).collect::<Vec<_>>();
    text.push_str(&section("Accepted without effect:", &idle));
    text.push_str(&remarks("Ignored with a warning:", of(|here| matches!(here, Support::Warns(_)))));
    text.push_str(&remarks("Refused:", of(|here| matches!(here, Support::No(_)))));
    let variables = program.variables.iter().map(|(name, option)| format!("{name}=--{option}")).collect::<Vec<_>>();
    text.push_str(&section("Environment variables that set options:", &variables));
    text
}

/// `-n, --ntasks`.
fn typed(option: &Opt) -> String {
    let short = option.short.map(|short| format!("-{short} ")).unwrap_or_default();
    format!("{short}--{}", option.long)
}

/// Names in lines of a moderate width.
fn section(head: &str, names: &[String]) -> String {
    let mut lines: Vec<String> = Vec::new();
    for name in names {
        match lines.last_mut() {
            Some(line) if line.len() + 2 + name.len() <= WIDTH => line.push_str(&format!(", {name}")),
            _ => lines.push(format!("  {name}")),
        }
    }
    if lines.is_empty() { String::new() } else { format!("\n{head}\n{}\n", lines.join(",\n")) }
}

/// A line for each option with its remark.
fn remarks<'a>(head: &str, options: impl Iterator<Item = &'a Opt>) -> String {
    let line = |option: &Opt| {
        let (Support::But(remark) | Support::Warns(remark) | Support::No(remark)) = option.here else {
            return String::new();
        };
        format!("  {:<26} {remark}\n", typed(option))
    };
    let lines: String = options.map(line).collect();
    if lines.is_empty() { String::new() } else { format!("\n{head}\n{lines}") }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::options::getopt::{Arity, opt};

    #[test]
    fn help_groups_options_by_support_level() {
        const OPTIONS: &[Opt] = &[
            opt("wait", 'W', Arity::Nothing, Support::But("it waits")),
            opt("all", 'a', Arity::Nothing, Support::Yes),
            opt("bb", '\0', Arity::Value, Support::No("there are none")),
            opt("array", '\0', Arity::Value, Support::Yes),
            opt("hint", '\0', Arity::Value, Support::Idle),
        ];
        let program = Program {
            name: "sx",
            operands: " JOB",
            about: "Does it.",
            options: &[OPTIONS, OPTIONS],
            aliases: &[],
            variables: &[("SX_WAIT", "wait")],
            runs_a_command: false,
        };
        let wanted = [
            "Usage: sx [OPTIONS] JOB\nDoes it.",
            "As in Slurm:\n  -a --all, --array",
            "With a difference:\n  -W --wait                  it waits",
            "Accepted without effect:\n  --hint",
            "Refused:\n  --bb                       there are none",
            "Environment variables that set options:\n  SX_WAIT=--wait\n",
        ];
        assert_eq!(help(&program), wanted.join("\n\n"));
    }
}
