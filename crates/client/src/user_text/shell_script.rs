//! Finds the files that a shell's script needs before it starts, and the programs that it calls, without running it.

use api_model::job_name::file_name;
use job_runtime::script::is_shell_builtin;

/// Shells that take a script after `-c`.
const SHELLS: [&str; 5] = ["sh", "bash", "dash", "zsh", "ksh"];
/// Programs whose arguments need not exist yet.
const MAKERS: [&str; 4] = ["echo", "printf", "mkdir", "touch"];
/// Words after which another command follows.
const BEFORE: [&str; 12] = ["if", "then", "else", "elif", "while", "until", "do", "!", "{", "exec", "time", "nice"];
/// Expressions for the script's working directory.
const START: [&str; 4] = ["$(pwd)", "`pwd`", "${PWD}", "$PWD"];
/// What may follow the last work of a script without waiting for it.
const QUICK: [&str; 12] = ["cd", "echo", "printf", "date", "disown", "exit", "true", ":", "done", "fi", "esac", "}"];
/// Commands too short to delay a `trap` noticeably.
const SHORT: [&str; 4] = ["sleep", "kill", "test", "["];
/// Programs that interpret the words behind them, as a shell does.
const READERS: [&str; 10] = ["ssh", "su", "perl", "awk", "gawk", "find", "xargs", "parallel", "envsubst", "make"];

/// The positions of scripts in a command: `sh -c SCRIPT`, also after wrappers such as `timeout 5`.
pub fn scripts(command: &[String]) -> impl Iterator<Item = usize> {
    command.iter().enumerate().filter(|(_, word)| is_shell(word)).filter_map(|(at, _)| {
        let options: Vec<&String> = command[at + 1..].iter().take_while(|word| word.starts_with('-')).collect();
        options.last().filter(|option| !option.starts_with("--") && option.ends_with('c'))?;
        Some(at + 1 + options.len()).filter(|at| *at < command.len())
    })
}

/// The command's literal arguments, which no shell expands.
pub fn plain(command: &[String]) -> impl Iterator<Item = &str> {
    let reads = |word: &String| word.rsplit('/').next().is_some_and(|name| READERS.contains(&name));
    let (is_read, scripts) = (command.iter().any(reads), scripts(command).collect::<Vec<_>>());
    let words = command.iter().enumerate().filter(move |(at, _)| !is_read && !scripts.contains(at));
    words.map(|(_, word)| word.as_str())
}

/// The variables that a word names: `RANK` in `$RANK/x` and in `${RANK}`.
pub fn variables(word: &str) -> impl Iterator<Item = &str> {
    word.split('$').skip(1).map(|behind| named(behind).1)
}

/// Splits the text after a `$` into an opening bracket, a variable name and the rest.
pub fn named(behind: &str) -> (&str, &str, &str) {
    let (bracket, rest) = behind.split_at(usize::from(behind.starts_with('{')));
    let (name, rest) = rest.split_at(rest.find(|c: char| !is_part(c)).unwrap_or(rest.len()));
    (bracket, name, rest)
}

/// The scanner's state within a script.
#[derive(Clone, Copy, Default)]
struct ScanState<'a> {
    program: Option<&'a str>,
    /// Behind a `>`: the script creates the file of the next word.
    is_target: bool,
    /// Behind a `cd` to elsewhere: words are relative to that directory.
    is_elsewhere: bool,
}

impl ScanState<'_> {
    /// Another command in the same directory.
    fn another(self) -> Self {
        Self { is_elsewhere: self.is_elsewhere, ..Self::default() }
    }
}

/// Words that may name a file which the script needs in its start directory. Words after a `cd` to elsewhere are left
/// out, since they are relative to that directory.
pub fn needed(script: &str) -> Vec<String> {
    let words = words(script);
    let mut needed = Vec::new();
    let (mut now, mut outer) = (ScanState::default(), Vec::new());
    for (at, word) in words.iter().enumerate() {
        let word = word.as_str();
        match (word, now.program) {
            ("", _) => {}
            ("&", _) if now.is_target => {}
            (";" | "&" | "|", _) => now = now.another(),
            ("(" | "$(", program) => {
                // `$(which python3) train.py`, but not `X=$(date) python3 train.py`.
                let is_value = at.checked_sub(1).is_some_and(|before| is_variable(&words[before]));
                let is_program = word == "$(" && !is_value;
                outer.push(ScanState {
                    program: program.or(is_program.then_some(word)),
                    is_target: now.is_target && word == "$(",
                    is_elsewhere: now.is_elsewhere || program == Some("cd"),
                });
                now = now.another();
            }
            (")", _) => now = outer.pop().unwrap_or_else(|| now.another()),
            (">", _) => now.is_target = true,
            ("<", _) => now.is_target = false,
            _ if now.is_target => now.is_target = false,
            (_, None) if BEFORE.contains(&word) || word == "eval" => {}
            (_, None) if is_variable(word) => {
                let value = word.split_once('=').map(|(_, value)| value).filter(|value| !value.is_empty());
                needed.extend(value.filter(|_| !now.is_elsewhere).map(str::to_owned));
            }
            (_, None) => {
                // A program without a slash is looked up in PATH.
                needed.extend((word.contains('/') && !now.is_elsewhere).then(|| word.to_owned()));
                now.program = Some(word);
            }
            (_, Some("cd")) if word.starts_with(['/', '$', '~', '-']) => now.is_elsewhere = true,
            (_, Some(program)) if MAKERS.contains(&program) || now.is_elsewhere => {}
            (_, Some(_)) => needed.push(word.to_owned()),
        }
    }
    needed
}

/// The arguments of each call of `program`, up to the first operator. A variable that the script sets to options is
/// expanded; whatever else is only known at run time contains a `$`.
pub fn arguments_of(script: &str, program: &str) -> Vec<Vec<String>> {
    let words = words(&script.replace("\\\n", ""));
    let is_operator = |word: &str| [";", "&", "|", "(", "$(", ")", "<", ">"].contains(&word);
    let is_call = |at: &usize| {
        let before = words[..*at].iter().rfind(|word| !is_variable(word) && !BEFORE.contains(&word.as_str()));
        words[*at].rsplit('/').next() == Some(program) && before.is_none_or(|word| is_operator(word))
    };
    let arguments = |at: usize| {
        let expand = |word: &String| {
            let (_, name, _) = named(word.strip_prefix('$')?);
            let value = words[..at].iter().rev().find_map(|word| word.strip_prefix(name)?.strip_prefix('='))?;
            shlex::split(value).filter(|_| value.trim_start().starts_with('-'))
        };
        let given = words[at + 1..].iter().take_while(|word| !is_operator(word));
        let is_cut = words.get(at + 1 + given.clone().count()).is_some_and(|next| next == "$(");
        let mut arguments: Vec<String> =
            given.flat_map(|word| expand(word).unwrap_or_else(|| vec![word.clone()])).collect();
        if is_cut && let Some(last) = arguments.last_mut() {
            last.push('$');
        }
        arguments
    };
    (0..words.len()).filter(is_call).map(arguments).collect()
}

/// The words and operators of a script, and of the scripts in it: those behind `sh -c` and `eval`.
pub fn words(script: &str) -> Vec<String> {
    let text = apart(&START.iter().fold(script.to_owned(), |text, name| text.replace(name, ".")));
    // Without its closing quote a text can't be split as a shell does.
    let typed = shlex::split(&text).unwrap_or_else(|| text.split_whitespace().map(str::to_owned).collect());
    let inner: Vec<usize> = scripts(&typed).collect();
    let mut is_evaluated = false;
    let mut words = Vec::new();
    for (at, word) in typed.into_iter().enumerate() {
        is_evaluated = word == "eval" || is_evaluated && ![";", "&", "|"].contains(&word.as_str());
        if inner.contains(&at) {
            words.push("(".to_owned());
            words.extend(self::words(&word));
            words.push(")".to_owned());
        } else if is_evaluated && word.contains(char::is_whitespace) {
            words.extend(self::words(&word));
        } else {
            words.push(word);
        }
    }
    words
}

/// The programs that a script calls, without their directories: those in `$(...)` too, and none in a comment.
pub fn programs(script: &str) -> Vec<String> {
    calls(script).into_iter().filter(|name| name != "&" && !name.starts_with('$')).collect()
}

/// Whether the last work of a script runs in the background, so that the script ends before it: `train.py &` without a
/// `wait`.
pub fn ends_before_its_work(script: &str) -> bool {
    let calls = calls(script);
    let last = calls.iter().rposition(|call| call == "&");
    last.is_some_and(|last| calls[last + 1..].iter().all(|call| QUICK.contains(&call.as_str())))
}

/// Whether a script has a `trap` for this signal, such as `USR1`, that comes late: a shell runs none while it has a program in
/// the foreground.
pub fn traps_late(script: &str, signal: &str) -> bool {
    let words = words(script);
    let is_for_it = |at: usize| {
        let mut given = words[at + 1..].iter().map(String::as_str).take_while(|word| ![";", "&", "|"].contains(word));
        // `trap '' USR1` only ignores it.
        let acts = given.find(|word| *word != "--").is_some_and(|action| !["", ":", "-"].contains(&action));
        acts && given.any(|word| word.trim_start_matches("SIG").eq_ignore_ascii_case(signal))
    };
    if !(0..words.len()).any(|at| words[at] == "trap" && is_for_it(at)) || ends_before_its_work(script) {
        return false;
    }
    let calls = calls(script);
    let behind = calls.iter().position(|call| call == "trap").map_or(calls.len(), |at| at + 1);
    let calls = &calls[behind..];
    let is_short = |call: &str| QUICK.contains(&call) || SHORT.contains(&call) || is_shell_builtin(call);
    let is_work = |call: &str| call != "&" && !is_short(call);
    let is_before = |at: usize| calls.get(at + 1).is_none_or(|next| next != "&") && is_work(&calls[at]);
    !calls.iter().any(|call| call == "wait") && (0..calls.len()).any(is_before)
}

/// The programs that a script calls, in order, with `&` behind those that it does not wait for. `$` begins one that a
/// variable names.
fn calls(script: &str) -> Vec<String> {
    let mut found = Vec::new();
    let mut chars = script.chars().peekable();
    let (mut word, mut is_named, mut quote) = (String::new(), false, None);
    // In arithmetic, `((N + 1))`, and in a list, `SIZES=(small large)`, no word is a program.
    let mut is_value = false;
    // The state saved at each open bracket: `quote`, `word`, `is_named` and `is_value`.
    let mut outer: Vec<(Option<char>, String, bool, bool)> = Vec::new();
    let end = |found: &mut Vec<String>, word: &mut String, is_named: &mut bool| {
        let word = std::mem::take(word);
        if !word.is_empty() && !*is_named && !BEFORE.contains(&word.as_str()) && !is_variable(&word) {
            *is_named = true;
            // A word that may hold a value stays whole, so that its end does not pass for a program.
            found.push(file_name(&word).unwrap_or(&word).to_owned());
        }
    };
    while let Some(c) = chars.next() {
        match (c, quote) {
            ('\\', None | Some('"')) => word.extend(chars.next().filter(|next| *next != '\n')),
            ('$', None | Some('"')) if chars.next_if_eq(&'(').is_some() => {
                word.push('$');
                outer.push((quote.take(), std::mem::take(&mut word), is_named, is_value));
                is_value = chars.peek() == Some(&'(');
                is_named = is_value;
            }
            (_, Some(open)) if c == open => quote = None,
            (_, Some(_)) => word.push(c),
            ('\'' | '"', None) => quote = Some(c),
            ('\n' | ';' | '|' | '&', None) if is_value => word.clear(),
            ('#', None) if word.is_empty() => while chars.next_if(|next| *next != '\n').is_some() {},
            (' ' | '\t', None) => end(&mut found, &mut word, &mut is_named),
            // `2>&1` and `&>log` start nothing.
            ('&', None) if word.ends_with(['>', '<']) || chars.peek() == Some(&'>') => word.push(c),
            (')', None) => {
                end(&mut found, &mut word, &mut is_named);
                // Without an opening one it ends a pattern of `case`.
                (quote, word, is_named, is_value) = outer.pop().unwrap_or_default();
            }
            ('(', None) => {
                let opens_value = word.ends_with('=') || chars.peek() == Some(&'(');
                end(&mut found, &mut word, &mut is_named);
                outer.push((None, String::new(), is_named, is_value));
                is_value |= opens_value;
                is_named = is_value;
            }
            ('\n' | ';' | '|' | '&' | '`', None) => {
                end(&mut found, &mut word, &mut is_named);
                if c == '&' && chars.next_if_eq(&'&').is_none() {
                    found.push(c.to_string());
                }
                is_named = false;
            }
            (_, None) => word.push(c),
        }
    }
    end(&mut found, &mut word, &mut is_named);
    found
}

/// Whether a program is a shell.
pub fn is_shell(program: &str) -> bool {
    program.rsplit('/').next().is_some_and(|name| SHELLS.contains(&name))
}

/// Whether a word gives a variable a value, as before a program: `LR=0.1`.
pub fn is_variable(word: &str) -> bool {
    let is_name =
        |name: &str| name.starts_with(|c: char| is_part(c) && !c.is_ascii_digit()) && name.chars().all(is_part);
    word.split_once('=').is_some_and(|(name, _)| is_name(name))
}

/// Whether a variable's name may have this character.
pub fn is_part(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_'
}

/// A line without its comment.
pub fn code(line: &str) -> &str {
    let mut quote = None;
    let mut before = ' ';
    let mut chars = line.char_indices();
    while let Some((at, c)) = chars.next() {
        match quote {
            None if c == '#' && before.is_whitespace() => return &line[..at],
            None if c == '\'' || c == '"' => quote = Some(c),
            Some(open) if c == open => quote = None,
            // The next character stands for itself.
            None | Some('"') if c == '\\' => {
                chars.next();
            }
            _ => {}
        }
        before = c;
    }
    line
}

/// The script with its operators as separate words, except inside quotes. What `$(...)` and backticks run is taken out of
/// the quotes around it.
fn apart(script: &str) -> String {
    let mut text = String::new();
    let mut chars = script.chars().peekable();
    let mut quote: Option<char> = None;
    // What ends each open bracket, and the quote that it interrupts.
    let mut outer: Vec<(char, Option<char>)> = Vec::new();
    while let Some(c) = chars.next() {
        match (c, quote) {
            ('\\', None | Some('"')) => {
                text.push(c);
                text.extend(chars.next());
            }
            (')' | '`', None) if outer.last().is_some_and(|(end, _)| *end == c) => {
                text.push_str(" ) ");
                quote = outer.pop().and_then(|(_, quote)| quote);
                text.extend(quote);
            }
            ('$' | '`', None | Some('"')) if c == '`' || chars.next_if_eq(&'(').is_some() => {
                text.extend(quote);
                text.push_str(" $( ");
                outer.push((if c == '`' { c } else { ')' }, quote.take()));
            }
            (_, Some(open)) => {
                quote = Some(open).filter(|open| *open != c);
                text.push(c);
            }
            ('\'' | '"', None) => {
                quote = Some(c);
                text.push(c);
            }
            ('#', None) if text.is_empty() || text.ends_with(char::is_whitespace) => {
                while chars.next_if(|next| *next != '\n').is_some() {}
            }
            ('(', None) => {
                text.push_str(" ( ");
                outer.push((')', None));
            }
            ('\n', None) => text.push_str("\n; "),
            (';' | '&' | '|' | ')' | '<' | '>', None) => text.extend([' ', c, ' ']),
            (_, None) => text.push(c),
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn words_that_may_be_input_paths_are_extracted_from_a_script() {
        for (script, wanted) in [
            ("python3 wd.py", "wd.py"),
            ("cd src && python3 m.py", "src m.py"),
            ("X=1 ./go.sh 2>err <in.txt; sleep 5", "1 ./go.sh 2 in.txt 5"),
            ("mkdir -p out; echo data >out/log", ""),
            ("cd /data && ls train", ""),
            ("cat 'my file;x' | wc -l", "my file;x -l"),
            ("if [ -e a ]; then\nsort a\nfi", "-e a ] a"),
            ("echo 'open", ""),
            ("L=\"$(sed -n 1p params.txt)\"; echo $L", "-n 1p params.txt"),
            ("L=\"x `sed -n \"1p\" params.txt`\" python3 a.py", "x  -n 1p params.txt a.py"),
            ("cat \"$PWD/a\" ${PWD}/b \"$(pwd)/c\"; cd $PWD; cat d", "./a ./b ./c . d"),
            ("eval \"python3 train.py $(sed -n 1p params.txt) --config a\"", "train.py -n 1p params.txt --config a"),
            ("timeout 5 bash -c \"cd /data; ls a\"; ls b", "5 bash -c b"),
            ("F=params.txt; head -n 1 <$F", "params.txt -n 1 $F"),
            ("$(which python3) train.py", "python3 train.py"),
            ("(cd /data && ls a); ls b", "b"),
            ("cd \"$(dirname \"$0\")\" && ls a", "$0"),
            ("# don't\nls a # it's b", "a"),
        ] {
            assert_eq!(needed(script).join(" "), wanted, "{script}");
        }
    }

    #[test]
    fn programs_are_found_wherever_a_script_calls_them() {
        for (script, wanted) in [
            ("srun -n 4 python3 x.py", "srun"),
            ("# srun a\necho it's # srun b\nls", "echo"),
            ("echo srun; X='a b' /opt/bin/srun a | grep srun", "echo srun grep"),
            ("M=$(scontrol show hostnames \"$N\" | head -n1)\nsrun x", "scontrol head srun"),
            ("A=\"x $(squeue) y; scancel\" B=`sinfo` exec srun \\\n sbatch", "squeue sinfo srun"),
            ("nodes=( $(scontrol show) )\nif srun true; then\n  sbatch a\nfi", "scontrol srun sbatch fi"),
            ("i=$((i + 1)); ((N & 1)) && srun $(( (M) * $(squeue | wc -l) ))", "srun squeue wc"),
            ("SIZES=(small\n large); srun", "srun"),
            ("case $1 in\na) srun x ;;\nesac", "case a srun esac"),
        ] {
            let found = programs(script).join(" ");
            assert_eq!(found, wanted, "{script}");
        }
    }

    #[test]
    fn background_commands_without_a_wait_are_detected() {
        for script in [
            "nohup python3 train.py > log 2>&1 &",
            "python3 a.py &\necho \"started $!\"  # done\n\n",
            "for i in 0 1; do\n  CUDA_VISIBLE_DEVICES=$i python3 train.py &\ndone",
            "(./serve & )",
        ] {
            assert!(ends_before_its_work(script), "{script}");
        }
        for script in [
            "python3 a.py &\nwait",
            "tensorboard --logdir . &\npython3 train.py",
            "server &\n$PYTHON client.py",
            "make && ./run",
            "./run &>log",
            "./run >log 2>&1",
            "echo 'a &'\n# b &",
        ] {
            assert!(!ends_before_its_work(script), "{script}");
        }
    }

    #[test]
    fn a_trap_delayed_by_a_foreground_command_is_detected() {
        for script in [
            "save() { cp a b; }\ntrap save USR1\npython3 train.py",
            "trap 'cp a b; exit' TERM SIGUSR1\nserver &\nsrun python3 train.py | tee log",
            "trap -- save usr1; cd x; python3 train.py; echo done",
        ] {
            assert!(traps_late(script, "USR1"), "{script}");
        }
        for script in [
            "trap save USR1\npython3 train.py &\nwait $!",
            "save() { cp a b; }\ntrap save USR1\npython3 train.py &\nwhile kill -0 $!; do sleep 1; done",
            "trap save TERM\npython3 train.py",
            "trap '' USR1\npython3 train.py",
            "trap save USR1\npython3 train.py &",
            "echo trap USR1\npython3 train.py",
            "python3 train.py",
        ] {
            assert!(!traps_late(script, "USR1"), "{script}");
        }
    }

    #[test]
    fn the_script_argument_of_sh_c_is_found_after_other_options() {
        let script = |line: &str| {
            let command: Vec<String> = line.split(' ').map(str::to_owned).collect();
            scripts(&command).map(|at| command[at].clone()).collect::<Vec<_>>()
        };
        assert_eq!(script("sh -c a b"), ["a"]);
        assert_eq!(script("timeout 5 /bin/bash -e -lc a"), ["a"]);
        for line in ["sh a.sh", "sh -c", "bash --rc x", "python3 -c a", "sh"] {
            assert!(script(line).is_empty(), "{line}");
        }
    }
}
