//! Finds the options in a command line, by their definitions in the parser.

use clap::{Arg, Command};

use super::args::parser;

/// The commands that take a job.
const VERBS: [&str; 4] = ["submit", "run", "dev", "deploy"];

/// An option found on a command line.
#[derive(Clone, Debug)]
pub struct ParsedOption<'a> {
    pub option: &'a Arg,
    /// `None` for a flag without a value.
    pub value: Option<String>,
    /// The place of its first word.
    pub at: usize,
}

impl ParsedOption<'_> {
    pub fn name(&self) -> &str {
        self.option.get_long().unwrap_or_default()
    }

    /// The option as one word.
    pub fn word(&self) -> String {
        match &self.value {
            Some(value) => format!("--{}={value}", self.name()),
            None => format!("--{}", self.name()),
        }
    }
}

/// The options with which these words begin, and the number of words that they take. The next one is no option, or none
/// that can be read.
pub fn parse_options<'a>(command: &'a Command, words: &[String]) -> (Vec<ParsedOption<'a>>, usize) {
    let (mut parsed, mut at) = (Vec::new(), 0);
    while let Some((mut options, takes_next)) = words.get(at).and_then(|word| of_word(command, word, at)) {
        let is_optional = options.last().is_some_and(|last| has_optional_value(last.option));
        let takes_next = takes_next && !(is_optional && words.get(at + 1).is_none_or(|next| next.starts_with('-')));
        if takes_next {
            let (Some(last), Some(value)) = (options.last_mut(), words.get(at + 1)) else { break };
            last.value = Some(value.clone());
        }
        parsed.extend(options);
        at += 1 + usize::from(takes_next);
    }
    (parsed, at)
}

fn has_optional_value(option: &Arg) -> bool {
    option.get_num_args().is_some_and(|count| count.min_values() == 0)
}

/// The options in this word, and whether the value of the last one is the next word. `None`: it is no known option.
fn of_word<'a>(command: &'a Command, word: &str, at: usize) -> Option<(Vec<ParsedOption<'a>>, bool)> {
    if let Some(long) = word.strip_prefix("--").filter(|long| !long.is_empty()) {
        let (name, value) = long.split_once('=').map_or((long, None), |(name, value)| (name, Some(value.to_owned())));
        let option = command.get_arguments().find(|option| option.get_long() == Some(name))?;
        let takes_next = option.get_action().takes_values() && value.is_none();
        return Some((vec![ParsedOption { option, value, at }], takes_next));
    }
    let letters = word.strip_prefix('-').filter(|letters| !letters.is_empty() && !letters.starts_with('-'))?;
    let mut parsed = Vec::new();
    for (place, letter) in letters.char_indices() {
        let option = command.get_arguments().find(|option| option.get_short() == Some(letter))?;
        if option.get_action().takes_values() {
            let value = &letters[place + letter.len_utf8()..];
            let is_here = !value.is_empty();
            let value = is_here.then(|| value.strip_prefix('=').unwrap_or(value).to_owned());
            parsed.push(ParsedOption { option, value, at });
            return Some((parsed, !is_here));
        }
        parsed.push(ParsedOption { option, value: None, at });
    }
    Some((parsed, false))
}

/// A command line that takes a job, up to the first word that is no option.
pub struct Line {
    pub command: Command,
    /// The place of the verb, or of the service's name after `deploy`.
    pub verb: usize,
    /// The place of the first word behind it that is no option.
    pub next: usize,
}

impl Line {
    /// `words` begin with the program's name. `None`: another command, or one that can't be read.
    /// A service's name is moved before the options, so that they are contiguous.
    pub fn read(words: &mut [String]) -> Option<Self> {
        // Other commands need not be parsed twice.
        words.iter().find(|word| VERBS.contains(&word.as_str()))?;
        let (mut command, mut verb) = (parser(words), 0);
        command.build();
        while command.has_subcommands() || verb == 0 {
            verb += 1 + parse_options(&command, &words[verb + 1..]).1;
            command = command.find_subcommand(words.get(verb)?)?.clone();
        }
        if command.get_name() == "deploy" {
            verb += 1;
            let name = verb + parse_options(&command, &words[verb..]).1;
            words.get(name).filter(|name| !name.starts_with('-'))?;
            words[verb..=name].rotate_right(1);
        }
        let next = verb + 1 + parse_options(&command, &words[verb + 1..]).1;
        Some(Self { command, verb, next })
    }

    /// The options behind the verb.
    pub fn parsed_options(&self, words: &[String]) -> Vec<ParsedOption<'_>> {
        parse_options(&self.command, &words[self.verb + 1..self.next]).0
    }
}

/// Whether `explicit` overrides `option`: they are the same or they conflict.
pub fn overrides(command: &Command, explicit: &Arg, option: &Arg) -> bool {
    let excludes = |one: &Arg, other: &Arg| {
        command.get_arg_conflicts_with(one).into_iter().any(|excluded| excluded.get_id() == other.get_id())
    };
    explicit.get_id() == option.get_id() || excludes(explicit, option) || excludes(option, explicit)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn submit_options_are_located_in_the_raw_command_line() {
        let read = |line: &str| {
            let mut words = shlex::split(line).expect("whole quotes");
            let line = Line::read(&mut words)?;
            let parsed = line.parsed_options(&words).iter().map(ParsedOption::word).collect::<Vec<_>>().join(" ");
            Some((parsed, words.get(line.next).cloned().unwrap_or_default()))
        };
        for (line, parsed, next) in [
            ("ares submit -N2 -J x --hold job.sh -c 4", "--nodes=2 --name=x --hold", "job.sh"),
            ("ares -s submit:1 -ojson submit -HD=/w -- x", "--hold --chdir=/w", "--"),
            ("ares run --gpus 2 --gpus=3 -", "--gpus=2 --gpus=3", "-"),
            ("ares run --gpus", "", "--gpus"),
            ("ares submit -t 5m --frob x", "--time-limit=5m", "--frob"),
            ("ares submit --array 0-3", "--array=0-3", ""),
            ("ares service deploy run --recreate -N2 job.sh", "--recreate --nodes=2", "job.sh"),
            ("ares service -ojson deploy -N 2 qwen --recreate -- x", "--nodes=2 --recreate", "--"),
        ] {
            assert_eq!(read(line), Some((parsed.to_owned(), next.to_owned())), "{line}");
        }
        assert!(read("ares queue --name submit").is_none() && read("ares").is_none());
        for line in ["ares service deploy", "ares service deploy -- x", "ares service show deploy", "ares deploy x"] {
            assert!(read(line).is_none(), "{line}");
        }
    }
}
