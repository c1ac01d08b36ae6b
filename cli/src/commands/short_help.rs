//! `-h`: a command's common options and an example, on one screen. `--help` has more, and `ares help` everything.

use std::ffi::OsString;

use clap::{Arg, Command};

use super::help::WIDTH;
use super::less_common;

const MAX_EXAMPLES: usize = 2;

/// What to show of the commands whose options and subcommands do not fit. The empty path is `ares` itself.
const COMMON: &[(&str, &str)] = &[
    ("", "init run submit queue logs show why wait fetch cancel resubmit service nodes open"),
    ("submit", "gpus nodes gpus-per-node mem time-limit name env upload persist input each-line retries"),
    ("run", "gpus nodes gpus-per-node mem time-limit name env upload persist input pty retries"),
    ("dev", "gpus dir time-limit env each-line retries"),
    ("service deploy", "ready instances gpus gpu-type mem image env upload idle-after"),
    ("update", "time-limit nice gpus mem after array-limit me"),
    ("queue", "me user state name by all since long watch"),
    ("history", "me user state name since until by limit"),
    ("tenant create", "parent weight guarantee limit-gpus budget max-limit owners members"),
    ("tenant set", "parent weight guarantee limit-gpus budget max-limit owners members"),
    (
        "policy set",
        "order min-run preemptions preempt-grace gpu-sharing default-priority-class idle lease stall-timeout",
    ),
    ("simulate", "jobs nodes sacct scontrol-nodes lab policy seed html"),
    ("server", "dir config bootstrap join listen peer-listen service-listen secure"),
    ("agent", "dir config name gpus label join-token containers"),
];

/// For commands whose full help has no example, one per line.
const EXAMPLES: &str = "\
ares run --gpus 1 -- python3 train.py
ares help scripting
ares hold 17
ares release 17
ares requeue 17
ares service deploy chat --gpus 1 --ready /health -- python3 serve.py
ares service show chat
ares service rollback chat
ares service remove chat
ares service token create chat --expires 30d
ares service token list chat
ares service token revoke chat web
ares top --once
ares nodes 'gpu[01-04]'
ares history export events.jsonl
ares fence run model.pt --token 7 -- ./save.sh
ares fence publish model.pt --token 7 --from model.tmp
ares fence check model.pt --token 7
ares fence show model.pt
ares lock run dataset -- ./update.sh
ares lock acquire dataset
ares lock keep-alive 12
ares lock validate dataset 7
ares lock release dataset 12
ares get /state/17
ares watch /results/ --prefix
ares node remove n01
ares node confirm-dead n01
ares node test-fencing n01
ares gpu quarantine n01:3 --reason 'ECC errors'
ares gpu release n01:3
ares gpu test 0 1
ares gpu reset 3
ares tenant show vision
ares tenant remove vision
ares priority set urgent --value 100
ares priority remove urgent
ares license set matlab 10
ares partition remove short
ares reservation create spring --all --duration 4h
ares reservation show spring
ares reservation delete spring
ares people set ann operator
ares people remove ann
ares invite --replica
ares cluster add 4 --peer gpu4:7402 --api gpu4:7401
ares cluster promote gpu4
ares cluster remove gpu4
ares cluster level
ares cluster secure --dir /var/lib/ares/server
ares cluster rotate --dir /var/lib/ares/server
ares cluster extend-leases 2h
ares backup save ares.backup
ares cluster recover --from-survivor old --dir new
ares clusters set --name munich
ares clusters join berlin:7401 INVITATION
ares clusters write-off berlin
ares clusters leave berlin
ares verify --history events.jsonl
ares bench submit --seconds 10
ares bench start --jobs 100
ares setup --no-agent
ares doctor --dir /var/lib/ares/agent
ares agent --dir /var/lib/ares/agent --server gpu1:7401
ares gate --dir /var/lib/ares/agent
ares join gpu1:7401 INVITATION
ares login ann@gpu1
ares simulate --sacct jobs.txt --scontrol-nodes nodes.txt
ares version --replica";

/// The short help, if the line asks for help with `-h`.
pub fn for_line(words: &[OsString]) -> Option<String> {
    let words: Vec<&str> = words.iter().skip(1).filter_map(|word| word.to_str()).collect();
    let flag = words.iter().position(|word| ["-h", "--help", "--"].contains(word)).filter(|at| words[*at] == "-h")?;
    let mut root = less_common::hidden();
    root.build();
    let mut path = vec![&root];
    for word in &words[..flag] {
        path.extend(path.last().and_then(|command| command.find_subcommand(word)));
    }
    Some(render(&path))
}

/// `path` leads from `ares` to the command.
fn render(path: &[&Command]) -> String {
    let names: Vec<&str> = path.iter().map(|command| command.get_name()).collect();
    let (command, typed) = (path[path.len() - 1], names.join(" "));
    let common = COMMON.iter().find(|(of, _)| *of == names[1..].join(" ")).map(|(_, common)| *common);
    let is_common = |name: &str| common.is_none_or(|common| common.split(' ').any(|it| it == name));

    let subcommands = command.get_subcommands().filter(|it| !it.is_hide_set() && it.get_name() != "help");
    let subcommands = subcommands.filter(|it| is_common(it.get_name()));
    let mut rows: Vec<(String, String)> = subcommands.map(|it| (it.get_name().to_owned(), about(it))).collect();
    let is_own =
        |arg: &&Arg| !arg.is_hide_set() && !arg.is_global_set() && arg.get_id() != "help" && arg.get_id() != "version";
    let (positionals, options): (Vec<&Arg>, Vec<&Arg>) =
        command.get_arguments().filter(is_own).partition(|arg| arg.is_positional());
    let options = options.into_iter().filter(|arg| arg.get_long().map_or(common.is_none(), is_common));
    let help = |arg: &Arg| arg.get_help().map(ToString::to_string).unwrap_or_default();
    rows.extend(positionals.into_iter().chain(options).map(|arg| (label(arg), help(arg))));

    let mut lines = vec![first_clause(&about(command), WIDTH), String::new()];
    // clap lists every option of a required group.
    let usage = command.clone().render_usage().to_string();
    let without_group = |line: &str| match line.split_once(" <--").zip(line.rsplit_once(">>")) {
        Some(((before, _), (_, after))) if line.len() > WIDTH => format!("{before}{after}"),
        _ => line.to_owned(),
    };
    lines.extend(usage.lines().map(without_group));
    lines.extend(rows.first().map(|_| String::new()));
    let width = rows.iter().map(|(label, _)| label.len()).max().unwrap_or(0);
    let room = WIDTH.saturating_sub(width + 4);
    lines.extend(rows.iter().map(|(label, help)| format!("  {label:width$}  {}", first_clause(help, room))));
    let examples = examples(path, &typed);
    lines.extend(examples.first().map(|_| "\nExamples:".to_owned()));
    lines.extend(examples.iter().map(|example| format!("  {example}")));
    lines.push(format!(
        "\n`{typed} --help` has more {}.",
        if path.len() == 1 { "commands" } else { "options and details" }
    ));
    lines.join("\n") + "\n"
}

fn about(command: &Command) -> String {
    command.get_about().map(ToString::to_string).unwrap_or_default()
}

/// `-t, --time-limit <TIME>`
fn label(arg: &Arg) -> String {
    match arg.get_short().filter(|_| arg.get_long().is_some()) {
        Some(short) => format!("-{short}, {arg}"),
        None => arg.to_string(),
    }
}

/// The first sentence, cut at a pause if it is longer than `room`.
fn first_clause(text: &str, room: usize) -> String {
    let mut text = text.split(". ").next().unwrap_or_default().trim_end_matches('.');
    while text.chars().count() > room {
        let pauses = [" [", "; ", ", such as"].into_iter();
        match pauses.filter_map(|pause| text.rfind(pause)).next() {
            Some(at) => text = &text[..at],
            None => {
                let head: String = text.chars().take(room.saturating_sub(3)).collect();
                return format!("{}...", head.rsplit_once(' ').map_or(head.as_str(), |(words, _)| words));
            }
        }
    }
    text.to_owned()
}

/// From the full help of the command, or of a command above it.
fn examples(path: &[&Command], typed: &str) -> Vec<String> {
    let texts: Vec<String> = path.iter().rev().filter_map(|it| it.get_after_help()).map(ToString::to_string).collect();
    let indented = texts.iter().flat_map(|text| text.lines()).filter_map(|line| line.strip_prefix("  "));
    let is_of_command = |line: &&str| !line.ends_with('\\') && format!("{line} ").contains(&format!("{typed} "));
    let fitted = |line: &str| match line.split_once(" # ") {
        Some((command, remark)) if command.trim_end().len() + remark.len() + 6 <= WIDTH => {
            format!("{}  # {remark}", command.trim_end())
        }
        Some((command, _)) => command.trim_end().to_owned(),
        None => line.to_owned(),
    };
    let own: Vec<&str> = indented.filter(is_of_command).collect();
    let lines = if own.is_empty() { EXAMPLES.lines().filter(is_of_command).collect() } else { own };
    lines.into_iter().take(MAX_EXAMPLES).map(fitted).collect()
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory, Parser};

    use super::*;
    use crate::Cli;

    const SCREEN_LINES: usize = 24;

    /// The faults of each visible command below the last of `path`, and its own.
    fn faults(path: &[&Command]) -> Vec<String> {
        let (command, text) = (path[path.len() - 1], render(path));
        let typed = path.iter().map(|it| it.get_name()).collect::<Vec<_>>().join(" ");
        let mut found = Vec::new();
        if text.lines().count() > SCREEN_LINES || text.lines().any(|line| line.chars().count() > WIDTH) {
            found.push(format!("{typed} -h does not fit: list its common options in COMMON"));
        }
        let takes_arguments = command.get_arguments().any(|arg| !arg.is_global_set() && arg.get_id() != "help");
        if takes_arguments && examples(path, &typed).is_empty() {
            found.push(format!("{typed} has no example: add one to its help, or to EXAMPLES"));
        }
        let below = command.get_subcommands().filter(|it| !it.is_hide_set() && it.get_name() != "help");
        found.extend(below.flat_map(|it| faults(&[path, &[it]].concat())));
        found
    }

    #[test]
    fn every_short_help_fits_one_screen_and_has_an_example() {
        let mut root = Cli::command();
        root.build();
        assert_eq!(faults(&[&root]), [""; 0]);
    }

    #[test]
    fn short_help_options_exist_and_its_examples_parse() {
        let root = Cli::command();
        let mut unknown = Vec::new();
        for (path, names) in COMMON {
            let command = path.split_whitespace().fold(&root, |above, name| above.find_subcommand(name).expect(name));
            let has = |name: &&str| {
                command.find_subcommand(name).is_some()
                    || command.get_arguments().any(|arg| arg.get_long() == Some(name))
            };
            unknown.extend(names.split(' ').filter(|name| !has(name)).map(|name| format!("{path}: {name}")));
        }
        let is_refused = |line: &&str| Cli::try_parse_from(shlex::split(line).expect("whole quotes")).is_err();
        unknown.extend(EXAMPLES.lines().filter(is_refused).map(str::to_owned));
        assert_eq!(unknown, [""; 0]);
    }

    #[test]
    fn short_help_is_shown_only_for_the_short_help_flag() {
        let help = |line: &str| for_line(&line.split(' ').map(OsString::from).collect::<Vec<_>>());
        assert!(help("ares -o json service deploy x -h").is_some_and(|text| text.contains("--ready")));
        assert_eq!([help("ares submit --help -h"), help("ares run -- du -h"), help("ares node")], [None, None, None]);
    }
}
