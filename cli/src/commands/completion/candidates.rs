//! Derives completion candidates from the command definitions.

use clap::{Arg, ArgAction, Command};
use client::selectors::states;

use super::live::Kind;
use crate::commands::help_topics::TOPICS;

/// Candidates at the cursor.
#[derive(Debug, PartialEq, Eq)]
pub enum Candidates {
    /// One of these, each with its help.
    Words(Vec<(String, String)>),
    /// Names fetched from the cluster, after a fixed prefix.
    Live {
        kind: Kind,
        prefix: String,
    },
    Files,
    Directories,
    /// The words behind `--` are a command line of their own.
    Command,
}

/// Where a command line is after its first words.
struct CursorContext<'a> {
    /// What `ares help` would explain with the words so far.
    topic: &'a Command,
    command: &'a Command,
    /// The option whose value comes next.
    option: Option<&'a Arg>,
    /// Words that were neither options nor commands.
    positionals: usize,
    is_behind_dashes: bool,
}

/// `before`: the words between `ares` and the one being typed.
pub fn next(root: &Command, before: &[String], typed: &str) -> Candidates {
    let mut place = CursorContext { topic: root, command: root, option: None, positionals: 0, is_behind_dashes: false };
    before.iter().for_each(|word| place.pass(word));
    place.next(typed)
}

impl<'a> CursorContext<'a> {
    fn pass(&mut self, word: &str) {
        if self.is_behind_dashes {
            return;
        }
        if self.option.take().is_some() {
            return;
        }
        if word == "--" {
            self.is_behind_dashes = true;
        } else if let Some(long) = word.strip_prefix("--") {
            self.option = self.long(long).filter(|option| takes_value(option));
        } else if let Some(letters) = word.strip_prefix('-').filter(|letters| !letters.is_empty()) {
            self.option = self.last_short(letters);
        } else if let Some(command) = self.command.find_subcommand(word).filter(|_| self.positionals == 0) {
            self.command = command;
        } else {
            self.positionals += 1;
            self.topic = self.topic.find_subcommand(word).unwrap_or(self.topic);
        }
    }

    fn long(&self, name: &str) -> Option<&'a Arg> {
        self.command.get_arguments().find(|option| option.get_long() == Some(name))
    }

    fn short(&self, letter: char) -> Option<&'a Arg> {
        self.command.get_arguments().find(|option| option.get_short() == Some(letter))
    }

    /// The option at the end of `-lu`, if its value is the next word and not the rest of this one.
    fn last_short(&self, letters: &str) -> Option<&'a Arg> {
        let taking = letters
            .char_indices()
            .find_map(|(at, letter)| Some((at, self.short(letter).filter(|option| takes_value(option))?)));
        taking.filter(|(at, _)| letters[*at..].chars().count() == 1).map(|(_, option)| option)
    }

    fn next(&self, typed: &str) -> Candidates {
        if let Some(option) = self.option {
            return value(self.command, option, typed, "");
        }
        if self.is_behind_dashes {
            let last = self.command.get_positionals().find(|positional| positional.is_last_set());
            let is_command = last.is_some_and(|last| is_named(last, &["COMMAND"]));
            return if is_command { Candidates::Command } else { Candidates::Words(Vec::new()) };
        }
        if let Some((name, rest)) = typed.strip_prefix("--").and_then(|long| long.split_once('=')) {
            let option = self.long(name).filter(|option| takes_value(option));
            return option.map_or(Candidates::Words(Vec::new()), |option| {
                value(self.command, option, rest, &format!("--{name}="))
            });
        }
        if typed.starts_with('-') {
            return Candidates::Words(self.options());
        }
        let verbs = if self.positionals == 0 { commands(self.command) } else { Vec::new() };
        match self.positional() {
            Some(topic) if is_named(topic, &["TOPIC"]) => {
                let others = TOPICS.iter().filter(|_| self.positionals == 0);
                let others = others.map(|(name, about)| ((*name).to_owned(), (*about).to_owned()));
                Candidates::Words(others.chain(commands(self.topic)).collect())
            }
            Some(positional) => match value(self.command, positional, typed, "") {
                Candidates::Words(words) => Candidates::Words(verbs.into_iter().chain(words).collect()),
                next => next,
            },
            None if !typed.is_empty() && self.takes_script() => Candidates::Files,
            None if verbs.is_empty() => Candidates::Words(self.options()),
            None => Candidates::Words(verbs),
        }
    }

    /// Whether a script is accepted here without `--`.
    fn takes_script(&self) -> bool {
        self.command.get_arguments().any(|option| option.get_long() == Some("each-line"))
    }

    /// The current positional argument. A variadic one takes all remaining words.
    fn positional(&self) -> Option<&'a Arg> {
        let all: Vec<&Arg> = self.command.get_positionals().filter(|positional| !positional.is_last_set()).collect();
        let takes_many = |positional: &&&Arg| matches!(positional.get_action(), ArgAction::Append);
        all.get(self.positionals).or_else(|| all.last().filter(takes_many)).copied()
    }

    fn options(&self) -> Vec<(String, String)> {
        let shown = self.command.get_arguments().filter(|option| !option.is_hide_set());
        shown.filter_map(|option| Some((format!("--{}", option.get_long()?), help(option.get_help())))).collect()
    }
}

fn commands(above: &Command) -> Vec<(String, String)> {
    let shown = above.get_subcommands().filter(|command| !command.is_hide_set());
    shown.map(|command| (command.get_name().to_owned(), help(command.get_about()))).collect()
}

fn help(text: Option<&clap::builder::StyledStr>) -> String {
    text.map(ToString::to_string).unwrap_or_default()
}

fn takes_value(option: &Arg) -> bool {
    option.get_action().takes_values()
}

fn is_named(argument: &Arg, names: &[&str]) -> bool {
    argument.get_value_names().is_some_and(|own| own.iter().any(|name| names.contains(&name.as_str())))
}

/// What a value of this argument may be. `fixed`: the part of the word before the value.
fn value(command: &Command, argument: &Arg, typed: &str, fixed: &str) -> Candidates {
    let before = match argument.get_value_delimiter().and_then(|comma| typed.rfind(comma)) {
        Some(comma) => &typed[..=comma],
        None => "",
    };
    let prefix = format!("{fixed}{before}");
    if is_named(argument, &["STATE"]) {
        return Candidates::Words(states().map(|state| (format!("{prefix}{state}"), String::new())).collect());
    }
    let words: Vec<(String, String)> = argument
        .get_possible_values()
        .iter()
        .filter(|value| !value.is_hide_set())
        .map(|value| (format!("{prefix}{}", value.get_name()), help(value.get_help())))
        .collect();
    if !words.is_empty() {
        return Candidates::Words(words);
    }
    match live(command, argument) {
        Some(kind) => Candidates::Live { kind, prefix },
        None if is_named(argument, &["DIR"]) => Candidates::Directories,
        None if is_named(argument, &["FILE", "PATH", "MATRIX"]) => Candidates::Files,
        None => Candidates::Words(Vec::new()),
    }
}

/// Commands that also take jobs which have ended.
const OF_ENDED: [&str; 7] = ["show", "why", "logs", "fetch", "wait", "resubmit", "history"];

/// The kind of cluster name that this argument takes.
fn live(command: &Command, argument: &Arg) -> Option<Kind> {
    if is_named(argument, &["JOB"]) {
        return Some(Kind::Jobs { with_ended: OF_ENDED.contains(&command.get_name()) });
    }
    let is_new = command.get_name() == "create";
    let kind = match argument.get_id().as_str() {
        "gpu_type" => Some(Kind::GpuTypes),
        "priority_class" | "default_priority_class" => Some(Kind::Priorities),
        "priority" if argument.is_positional() => Some(Kind::Priorities),
        "service" if argument.is_positional() => return Some(Kind::Services),
        "reservation" => Some(Kind::Reservations),
        _ if is_named(argument, &["NODE"]) => Some(Kind::Nodes),
        _ if is_named(argument, &["TENANT"]) => Some(Kind::Tenants),
        _ => None,
    };
    kind.filter(|_| !is_new || !argument.is_positional())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(line: &str) -> Candidates {
        let mut root = crate::commands::less_common::hidden();
        root.build();
        let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
        let (typed, before) = words.split_last().expect("a word");
        next(&root, before, typed)
    }

    fn words(line: &str) -> Vec<String> {
        match at(line) {
            Candidates::Words(words) => words.into_iter().map(|(word, _)| word).collect(),
            other => panic!("{line}: {other:?}"),
        }
    }

    #[test]
    fn completes_commands_options_and_fixed_values() {
        let has = |line: &str, wanted: &str| {
            assert!(words(line).iter().any(|word| word == wanted), "{line}: {:?}", words(line))
        };
        has("", "submit");
        has("clus", "cluster");
        has("cluster ", "members");
        has("backup ", "rotate");
        has("lock ", "acquire");
        has("-o json node ", "drain");
        has("submit --g", "--gpus");
        has("agent --containment ", "pidns");
        has("agent --containment=p", "--containment=pidns");
        has("completion ", "zsh");
        has("queue --", "--me");
        has("help ", "submit");
        has("help ex", "exit-codes");
        has("help node ", "drain");
        has("queue --state ", "running");
        has("queue --state running,p", "running,pending");
        assert!(!words("").iter().any(|word| word == "complete" || word == "man"), "they are hidden");
        for (line, less_common) in
            [("", "share"), ("submit --", "--gpu-ids"), ("backup ", "save"), ("config ", "start")]
        {
            assert!(!words(line).iter().any(|word| word == less_common), "{line}");
        }
        assert_eq!(words("submit --name "), Vec::<String>::new());
    }

    #[test]
    fn job_node_and_tenant_arguments_are_completed_by_a_cluster_query() {
        let live = |kind, prefix: &str| Candidates::Live { kind, prefix: prefix.to_owned() };
        let (running, all) = (Kind::Jobs { with_ended: false }, Kind::Jobs { with_ended: true });
        assert_eq!(at("cancel "), live(running, ""));
        assert_eq!(at("cancel 17 1"), live(running, ""));
        assert_eq!(at("logs -f "), live(all, ""));
        assert_eq!(at("node drain "), live(Kind::Nodes, ""));
        assert_eq!(at("nodes n1 "), live(Kind::Nodes, ""));
        assert_eq!(at("submit --exclude n1,n"), live(Kind::Nodes, "n1,"));
        assert_eq!(at("submit --exclude=n1,n"), live(Kind::Nodes, "--exclude=n1,"));
        assert_eq!(at("queue -A "), live(Kind::Tenants, ""));
        assert_eq!(at("submit --gpu-type h100,"), live(Kind::GpuTypes, "h100,"));
        assert_eq!(at("submit --priority-class "), live(Kind::Priorities, ""));
        assert_eq!(at("priority remove "), live(Kind::Priorities, ""));
        assert_eq!(at("submit --reservation "), live(Kind::Reservations, ""));
        assert_eq!(words("reservation create "), Vec::<String>::new(), "the name is new");
        assert_eq!(at("tenant show "), live(Kind::Tenants, ""));
        assert_eq!(at("tenant create lab --parent "), live(Kind::Tenants, ""));
        assert_eq!(words("tenant create "), Vec::<String>::new(), "the name is new");
    }

    #[test]
    fn file_and_job_command_completion_is_left_to_the_shell() {
        assert_eq!(at("run --gpus 1 -- python3 tr"), Candidates::Command);
        assert_eq!(at("lock run data -- "), Candidates::Command);
        assert_eq!(at("server --dir "), Candidates::Directories);
        assert_eq!(at("agent --config "), Candidates::Files);
        assert_eq!(at("config check "), Candidates::Files);
        assert_eq!(at("submit --gpus 1 jo"), Candidates::Files);
    }

    #[test]
    fn every_job_node_and_tenant_argument_has_live_completion() {
        let is_live = |line: &str| matches!(at(line), Candidates::Live { .. });
        let verbs = "cancel hold release requeue update resubmit queue history show why logs exec attach fetch wait nodes \
                     topology";
        for verb in verbs.split(' ') {
            assert!(is_live(&format!("{verb} ")), "{verb}");
        }
        for verb in ["drain", "resume", "remove", "confirm-dead", "test-fencing"] {
            assert!(is_live(&format!("node {verb} ")), "{verb}");
        }
        for option in ["--tenant", "--nodelist", "--exclude"] {
            assert!(is_live(&format!("submit {option} ")), "{option}");
        }
        assert!(is_live("tenant set ") && is_live("queue --node "));
    }
}
