//! Command lines as Slurm's programs read them: with getopt_long of the GNU C library, whose rules and messages clients rely on.

use super::submit_options::MAY_BE_EMPTY;
use crate::error::SlurmError;

/// The definition of a Slurm command.
#[derive(Debug)]
pub struct Program {
    pub name: &'static str,
    /// The operands, as shown in the help.
    pub operands: &'static str,
    pub about: &'static str,
    /// Option tables. The first definition of a name wins.
    pub options: &'static [&'static [Opt]],
    /// Other names of options.
    pub aliases: &'static [(&'static str, &'static str)],
    /// Environment variables that supply defaults for options.
    pub variables: &'static [(&'static str, &'static str)],
    /// Option parsing stops at the first operand, which begins a command.
    pub runs_a_command: bool,
}

/// An option of a command line, by its long name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ParsedOption {
    pub name: &'static str,
    pub value: Option<String>,
}

/// A parsed command line.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Line {
    pub options: Vec<ParsedOption>,
    pub operands: Vec<String>,
    /// How many leading options came from the environment or a script.
    pub inherited: usize,
}

impl Line {
    pub fn has(&self, name: &str) -> bool {
        self.options.iter().any(|parsed| parsed.name == name)
    }

    /// The last value of an option, empty for one without a value.
    pub fn value(&self, name: &str) -> Option<&str> {
        self.values(name).last()
    }

    /// The same, but an empty value counts as not given.
    pub fn nonempty(&self, name: &str) -> Option<&str> {
        self.value(name).filter(|value| !value.is_empty())
    }

    pub fn values(&self, name: &str) -> impl Iterator<Item = &str> {
        self.options
            .iter()
            .filter(move |parsed| parsed.name == name)
            .map(|parsed| parsed.value.as_deref().unwrap_or_default())
    }

    /// All values of an option that takes a list, whether it stands once or often.
    pub fn list(&self, name: &str) -> Vec<String> {
        let values = self.values(name).flat_map(|value| value.split(','));
        values.map(str::trim).filter(|value| !value.is_empty()).map(str::to_owned).collect()
    }

    /// The value as a count.
    pub fn number(&self, name: &str) -> Result<Option<u32>, SlurmError> {
        self.parse_number(name)
    }

    pub fn parse_number<T: std::str::FromStr>(&self, name: &str) -> Result<Option<T>, SlurmError> {
        let Some(value) = self.value(name) else { return Ok(None) };
        let number = value.trim().parse().map(Some);
        number.map_err(|_| SlurmError::new(format!("Invalid numeric value {value:?} for --{name}.")))
    }

    /// Replaces an option's value, or adds the option.
    pub fn set(&mut self, name: &'static str, value: impl ToString) {
        let value = Some(value.to_string());
        match self.options.iter_mut().rfind(|parsed| parsed.name == name) {
            Some(parsed) => parsed.value = value,
            None => self.options.push(ParsedOption { name, value }),
        }
    }

    pub fn remove(&mut self, name: &str) {
        self.inherited = self.options.iter().take(self.inherited).filter(|parsed| parsed.name != name).count();
        self.options.retain(|parsed| parsed.name != name);
    }

    /// Prepends the options and operands of `earlier`.
    pub fn behind(mut self, mut earlier: Self) -> Self {
        earlier.options.append(&mut self.options);
        earlier.operands.append(&mut self.operands);
        earlier
    }
}

impl Program {
    pub fn all(&self) -> impl Iterator<Item = &'static Opt> {
        self.options.iter().flat_map(|table| table.iter())
    }

    /// The options set by environment variables.
    pub fn options_from_env(&self, variable: impl Fn(&str) -> Option<String>) -> Line {
        let one = |(name, option): &(&str, &'static str)| {
            let value = variable(name)?;
            let needs_value = self.all().any(|it| it.long == *option && it.takes == Arity::Value);
            if needs_value && value.is_empty() && !MAY_BE_EMPTY.contains(option) {
                return None;
            }
            let has_value = self.all().any(|it| it.long == *option && it.takes != Arity::Nothing);
            if !has_value && ["0", "no", "false"].contains(&value.to_ascii_lowercase().as_str()) {
                return None;
            }
            Some(ParsedOption { name: option, value: Some(value).filter(|value| has_value && !value.is_empty()) })
        };
        Line { options: self.variables.iter().filter_map(one).collect(), ..Line::default() }
    }

    /// Reads the words behind the program's name. Unsupported options are refused by name.
    pub fn read(&self, words: impl IntoIterator<Item = String>) -> Result<Line, SlurmError> {
        self.read_ignoring(words, &[])
    }

    /// The same without the long options in `ignored`. Those that end with `=` require a value.
    pub fn read_ignoring(
        &self,
        words: impl IntoIterator<Item = String>,
        ignored: &[String],
    ) -> Result<Line, SlurmError> {
        let line = self.parsed(words, ignored)?;
        line.options.iter().try_for_each(|parsed| self.check_support(parsed.name))?;
        Ok(line)
    }

    pub fn check_support(&self, name: &str) -> Result<(), SlurmError> {
        match self.all().find(|option| option.long == name).map(|option| option.here) {
            Some(Support::No(near)) => Err(SlurmError::new(format!("--{name} is not supported: {near}"))),
            _ => Ok(()),
        }
    }

    fn parsed(&self, words: impl IntoIterator<Item = String>, ignored: &[String]) -> Result<Line, SlurmError> {
        let mut line = Line::default();
        let mut words = words.into_iter();
        while let Some(word) = words.next() {
            if word == "--" {
                line.operands.extend(words);
                break;
            }
            if let Some(long) = word.strip_prefix("--") {
                let (typed, value) = match long.split_once('=') {
                    Some((name, value)) => (name, Some(value.to_owned())),
                    None => (long, None),
                };
                if let Some(option) = ignored.iter().find(|option| option.trim_matches(['-', '=']) == typed) {
                    if option.ends_with('=') && value.is_none() {
                        words.next();
                    }
                    continue;
                }
                let option = self.by_long(typed)?;
                let value = match (option.takes, value) {
                    (Arity::Nothing, Some(_)) => {
                        return Err(self.wrong(format!("option '--{}' doesn't allow an argument", option.long)));
                    }
                    (Arity::Value, None) => Some(
                        words
                            .next()
                            .ok_or_else(|| self.wrong(format!("option '--{}' requires an argument", option.long)))?,
                    ),
                    (_, value) => value,
                };
                line.options.push(ParsedOption { name: option.long, value });
            } else if word.len() > 1 && word.starts_with('-') {
                self.read_letters(&word[1..], &mut words, &mut line.options)?;
            } else {
                line.operands.push(word);
                if self.runs_a_command {
                    line.operands.extend(words);
                    break;
                }
            }
        }
        Ok(line)
    }

    /// `-hn4`: options by letters, of which one that takes a value takes the rest, or the next word.
    fn read_letters(
        &self,
        letters: &str,
        words: &mut impl Iterator<Item = String>,
        parsed: &mut Vec<ParsedOption>,
    ) -> Result<(), SlurmError> {
        for (at, letter) in letters.char_indices() {
            let option = self.all().find(|option| option.short == Some(letter));
            let option = option.ok_or_else(|| self.wrong(format!("invalid option -- '{letter}'")))?;
            let rest = &letters[at + letter.len_utf8()..];
            let value = match option.takes {
                Arity::Nothing => None,
                _ if !rest.is_empty() => Some(rest.to_owned()),
                Arity::Perhaps => None,
                Arity::Value => {
                    Some(words.next().ok_or_else(|| self.wrong(format!("option requires an argument -- '{letter}'")))?)
                }
            };
            let is_over = value.is_some();
            parsed.push(ParsedOption { name: option.long, value });
            if is_over {
                break;
            }
        }
        Ok(())
    }

    /// Finds an option by its name or an unambiguous prefix.
    fn by_long(&self, typed: &str) -> Result<&'static Opt, SlurmError> {
        let names = || {
            let own = self.all().map(|option| (option.long, option.long));
            own.chain(self.aliases.iter().copied())
        };
        let exact = names().find(|(name, _)| *name == typed);
        let mut found: Vec<(&str, &str)> = names().filter(|(name, _)| name.starts_with(typed)).collect();
        if let Some(exact) = exact {
            found = vec![exact];
        }
        let means_one = found.windows(2).all(|pair| pair[0].1 == pair[1].1);
        let option = match found.first().filter(|_| !typed.is_empty()) {
            Some((_, name)) if means_one => self.all().find(|option| option.long == *name),
            Some(_) => {
                let names = found.iter().map(|(name, _)| format!(" '--{name}'")).collect::<String>();
                return Err(self.wrong(format!("option '--{typed}' is ambiguous; possibilities:{names}")));
            }
            None => None,
        };
        option.ok_or_else(|| self.wrong(format!("unrecognized option '--{typed}'")))
    }

    fn wrong(&self, what: String) -> SlurmError {
        SlurmError::named(what).with_line(format!("Try \"{} --help\" for more information", self.name))
    }
}

/// Whether a value follows an option.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Arity {
    Nothing,
    Value,
    /// An optional value, which must be attached: `--nice=5`.
    Perhaps,
}

/// How far Ares supports an option.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Support {
    Yes,
    /// Yes, with this difference.
    But(&'static str),
    /// Accepted, and nothing depends on it.
    Idle,
    /// Accepted with this warning at submission, because its missing effect can matter.
    Warns(&'static str),
    /// Refused; what comes closest.
    No(&'static str),
}

#[derive(Debug)]
pub struct Opt {
    pub long: &'static str,
    pub short: Option<char>,
    pub takes: Arity,
    pub here: Support,
}

/// `short`: NUL for none.
pub const fn opt(long: &'static str, short: char, takes: Arity, here: Support) -> Opt {
    Opt { long, short: if short == '\0' { None } else { Some(short) }, takes, here }
}

#[cfg(test)]
mod tests {
    use super::opt;
    use super::*;

    const OPTIONS: &[Opt] = &[
        opt("array", 'r', Arity::Nothing, Support::Yes),
        opt("format", 'o', Arity::Value, Support::Yes),
        opt("jobs", 'j', Arity::Perhaps, Support::Yes),
        opt("noheader", 'n', Arity::Nothing, Support::Yes),
        opt("ntasks-per-node", '\0', Arity::Value, Support::Yes),
        opt("node", '\0', Arity::Value, Support::No("it is a test")),
    ];

    const PROGRAM: Program = Program {
        name: "sx",
        operands: "",
        about: "",
        options: &[OPTIONS],
        aliases: &[("tasks-per-node", "ntasks-per-node")],
        variables: &[("SX_FORMAT", "format"), ("SX_ARRAY", "array"), ("SX_NODE", "node")],
        runs_a_command: false,
    };

    fn read(words: &str, runs_a_command: bool) -> Result<String, String> {
        let program = Program { runs_a_command, ..PROGRAM };
        let line = program.read(words.split_whitespace().map(str::to_owned));
        let line = line.map_err(|fault| fault.lines("sx"))?;
        let render = |option: &ParsedOption| match &option.value {
            Some(value) => format!("{}={value}", option.name),
            None => option.name.to_owned(),
        };
        Ok(format!("{} | {}", line.options.iter().map(render).collect::<Vec<_>>().join(" "), line.operands.join(" ")))
    }

    #[test]
    fn command_lines_are_parsed_like_getopt() {
        for (words, wanted) in [
            ("-nro %i x", "noheader array format=%i | x"),
            ("x -n --form=%i --job 5", "noheader format=%i jobs | x 5"),
            ("-j5 --jobs=6 -j 7", "jobs=5 jobs=6 jobs | 7"),
            ("--tasks-per-node 2 --ta=3 --nt 4", "ntasks-per-node=2 ntasks-per-node=3 ntasks-per-node=4 | "),
            ("-- -n", " | -n"),
            ("-", " | -"),
        ] {
            assert_eq!(read(words, false).as_deref(), Ok(wanted), "{words}");
        }
        assert_eq!(read("-n cmd -r", true).as_deref(), Ok("noheader | cmd -r"));
    }

    #[test]
    fn errors_match_those_of_getopt() {
        const MORE: &str = "\nTry \"sx --help\" for more information";
        for (words, wanted) in [
            ("-n -1", "sx: invalid option -- '1'"),
            ("--frob", "sx: unrecognized option '--frob'"),
            ("--no x", "sx: option '--no' is ambiguous; possibilities: '--noheader' '--node'"),
            ("--format", "sx: option '--format' requires an argument"),
            ("-o", "sx: option requires an argument -- 'o'"),
            ("--array=5", "sx: option '--array' doesn't allow an argument"),
        ] {
            assert_eq!(read(words, false), Err(format!("{wanted}{MORE}")), "{words}");
        }
        assert_eq!(read("--node x", false), Err("sx: error: --node is not supported: it is a test".to_owned()));
    }

    #[test]
    fn command_line_options_override_environment_variables() {
        let set = |name: &str| (name != "SX_NODE").then(|| "%i".to_owned());
        let line = PROGRAM.read(["-o".to_owned(), "%j".to_owned()]).unwrap_or_default();
        let line = line.over(PROGRAM.options_from_env(set));
        assert_eq!((line.value("format"), line.has("array"), line.has("node")), (Some("%j"), true, false));
        assert_eq!(line.values("format").collect::<Vec<_>>(), ["%j"]);
    }
}
