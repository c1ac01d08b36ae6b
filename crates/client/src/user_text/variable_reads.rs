//! Finds the environment variables that a script reads, without running it.

use std::collections::BTreeSet;

use super::shell_script::{code, is_part, named};

/// How a shell script asks whether a variable is set.
const TESTS: [&str; 7] = ["[ -n", "[ -z", "[ -v", "test -n", "test -z", "[ ! -z", "["];

/// All variables that a shell script expands, also in arithmetic. It may have set them itself.
pub fn expanded_by_shell(text: &str) -> BTreeSet<&str> {
    let mut names = BTreeSet::new();
    for line in text.lines().map(code) {
        names.extend(expansions(line));
        names.extend(in_arithmetic(line));
    }
    names
}

/// The names within `((` and `))`, which need no `$`.
fn in_arithmetic(line: &str) -> impl Iterator<Item = &str> {
    let expressions = line.split("((").skip(1).filter_map(|rest| Some(rest.split_once("))")?.0));
    expressions.flat_map(|text| text.split(|c: char| !is_part(c))).filter(|word| is_name(word))
}

fn is_name(word: &str) -> bool {
    word.starts_with(|first: char| !first.is_ascii_digit())
}

/// The variables that a shell script reads before it sets them. `LR=${LR:-0.1}` reads the user's own value.
pub fn by_shell(text: &str) -> BTreeSet<&str> {
    let mut read = BTreeSet::new();
    let mut set = BTreeSet::new();
    for line in text.lines().map(code) {
        read.extend(in_arithmetic(line).filter(|name| !set.contains(name)));
        let mut previous = "";
        for word in line.split(|c: char| c.is_whitespace() || ";&|".contains(c)).filter(|word| !word.is_empty()) {
            read.extend(expansions(word).filter(|name| !set.contains(name)));
            if let Some((name, _)) = word.split_once('=') {
                set.insert(name);
            } else if ["for", "read", "-r", "unset"].contains(&previous) {
                set.insert(word);
            }
            previous = word;
        }
    }
    read
}

/// Those of them that it takes for granted: it has no default for them, and never tests whether they are set.
pub fn expected_by_shell(text: &str) -> BTreeSet<&str> {
    let mut read = by_shell(text);
    read.retain(|name| !is_optional(text, name));
    read
}

/// The names after each `$` that is not escaped.
fn expansions(word: &str) -> impl Iterator<Item = &str> {
    let places = word.match_indices('$').filter(|(at, _)| !word[..*at].ends_with('\\'));
    let names = places.map(|(at, _)| named(&word[at + 1..]).1);
    names.filter(|name| is_name(name))
}

/// Whether a shell script has a default for the variable, or tests whether it is set.
pub fn is_optional(text: &str, name: &str) -> bool {
    text.match_indices(name).any(|(at, _)| {
        let before = &text[..at];
        let after = &text[at + name.len()..];
        if after.starts_with(is_part) {
            return false;
        }
        let has_default = before.ends_with("${") && after.trim_start_matches(':').starts_with(['-', '+', '=']);
        let operator = before.trim_end_matches(['$', '{', '"']).trim_end();
        let is_last_operand = after.trim_start_matches(['}', '"', ' ']).starts_with([']', ';', '&', '|', '\n']);
        has_default || is_last_operand && TESTS.iter().any(|test| operator.ends_with(test))
    })
}

/// Whether a shell script reads a file that may set any variable or function: `source job.env`. One that activates a
/// virtualenv sets none of the user's.
pub fn sources_a_file(text: &str) -> bool {
    for line in text.lines().map(code).filter(|line| !line.contains("/activate")) {
        let mut previous = ";";
        for word in line.split_whitespace() {
            let begins_command = previous.ends_with([';', '&', '|']) || ["then", "else", "do", "{"].contains(&previous);
            if word == "source" || word == "." && begins_command {
                return true;
            }
            previous = word;
        }
    }
    false
}

/// The variables that a Python program reads. Those with a default count too: the job would silently run with it.
pub fn by_python(text: &str) -> BTreeSet<&str> {
    let mut read = BTreeSet::new();
    for begin in ["environ[", "environ.get(", "environ.setdefault(", "environ.pop(", "getenv("] {
        for (at, _) in text.match_indices(begin) {
            let rest = text[at + begin.len()..].trim_start();
            let Some(quote) = rest.chars().next().filter(|c| ['"', '\''].contains(c)) else { continue };
            let Some((name, after)) = rest[1..].split_once(quote) else { continue };
            let then = after.trim_start_matches([')', ']']).trim_start();
            let is_set = then.starts_with('=') && !then.starts_with("==");
            let is_comment = text[..at].rsplit('\n').next().is_some_and(|line| line.trim_start().starts_with('#'));
            if !is_set && !is_comment {
                read.insert(name);
            }
        }
    }
    read
}

#[cfg(test)]
mod tests {
    use super::*;

    fn joined(names: BTreeSet<&str>) -> String {
        Vec::from_iter(names).join(" ")
    }

    #[test]
    fn a_shell_script_reads_the_variables_that_it_has_not_set() {
        for (text, read, expected) in [
            ("cp $A/x \"${B}\" # $C", "A B", "A B"),
            ("train --data=$A $1 $@ $$ \\$B", "A", "A"),
            ("A=/x\nfor B in a b; do ls $A $B; done", "", ""),
            ("read -r A; unset B; echo $A $B", "", ""),
            ("A=${A:-/data}\nls $A ${B-unset}", "A B", ""),
            ("LR=$LR python3 train.py", "LR", "LR"),
            ("A=/x; ls ${A:-/data}", "", ""),
            ("ls $A; A=1", "A", "A"),
            ("B=1\nx $((64 / A + B))", "A", "A"),
            ("if [ -n \"$A\" ]; then ls $A; fi; [[ -z ${B} ]] || ls $B; [ \"$C\" ]", "A B C", ""),
            ("[ \"$A\" = 0 ] && mpirun -n $B; echo ${C:0:2} ${D:?}", "A B C D", "A B C D"),
        ] {
            assert_eq!(joined(by_shell(text)), read, "{text}");
            assert_eq!(joined(expected_by_shell(text)), expected, "{text}");
        }
    }

    #[test]
    fn a_python_program_reads_the_variables_that_it_does_not_assign() {
        for (text, read) in [
            ("os.environ['A'], os.getenv(\"B\")", "A B"),
            ("os.environ['A'] = '1'; os.environ.get( 'B', 'x') == 'y'", "B"),
            ("os.environ[name]\n  # os.environ['A']", ""),
        ] {
            assert_eq!(joined(by_python(text)), read, "{text}");
        }
    }

    #[test]
    fn only_a_file_other_than_an_activation_counts_as_sourced() {
        assert!(sources_a_file("set -a; . ./job.env") && sources_a_file("source job.env && train"));
        assert!(!sources_a_file("source venv/bin/activate\nls ."));
    }
}
