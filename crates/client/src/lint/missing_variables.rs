//! Finds variables that a script reads, that its user has set, and that the job does not get: it would run with empty
//! ones.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use job_runtime::variables::{RANK_VARIABLES, RESERVED_VARIABLES};

use crate::input::shell_script::{code, is_part};

/// The hint about a script. `own`: variables of the user that no node sets by itself; `env`: those of the job.
pub fn missing_variables_hint(
    name: &str,
    text: &str,
    is_of_a_shell: bool,
    own: &BTreeSet<String>,
    env: &HashMap<String, String>,
) -> Option<String> {
    let read = if is_of_a_shell { by_a_shell(text) } else { by_python(text) };
    let is_lacking = |name: &&str| {
        own.contains(*name)
            && !env.contains_key(*name)
            && !RESERVED_VARIABLES.contains(name)
            && !RANK_VARIABLES.contains(name)
    };
    let lacking: Vec<&str> = read.into_iter().filter(is_lacking).collect();
    let is = if lacking.len() == 1 { "is" } else { "are" };
    (!lacking.is_empty()).then(|| {
        format!(
            "{name} reads {}, which {is} not exported to the job. Add --export {}.",
            lacking.join(", "),
            lacking.join(",")
        )
    })
}

/// The hint about PYTHONPATH, which Python reads implicitly. `programs`: what the job runs.
pub fn modules(programs: &[String], own: &BTreeSet<String>, env: &HashMap<String, String>) -> Option<String> {
    const NAME: &str = "PYTHONPATH";
    let is_python = programs.iter().any(|program| program.starts_with("python") || program.ends_with(".py"));
    (is_python && own.contains(NAME) && !env.contains_key(NAME))
        .then(|| format!("Your {NAME} is not exported to the job. Add --export {NAME}."))
}

/// The variables in `own` that this shell script cannot have set.
pub fn unset_by(text: &str, own: &BTreeSet<String>) -> BTreeSet<String> {
    let lines: Vec<&str> = text.lines().map(code).collect();
    if lines.iter().any(|line| reads_file(line)) {
        return BTreeSet::new();
    }
    own.iter().filter(|name| !lines.iter().any(|line| sets(line, name))).cloned().collect()
}

/// Variables that a shell's script reads and does not set. `LR=${LR:-0.1}` reads the user's own value.
fn by_a_shell(text: &str) -> BTreeSet<&str> {
    let lines: Vec<&str> = text.lines().map(code).collect();
    // How many lines may have set each name before it is read.
    let mut read: BTreeMap<&str, usize> = BTreeMap::new();
    for (nth, line) in lines.iter().enumerate().take_while(|(_, line)| !reads_file(line)) {
        for (at, _) in line.match_indices('$').filter(|(at, _)| !line[..*at].ends_with('\\')) {
            let rest = &line[at + 1..];
            let (rest, is_braced) = rest.strip_prefix('{').map_or((rest, false), |rest| (rest, true));
            let (name, after) = rest.split_at(rest.find(|c: char| !is_part(c)).unwrap_or(rest.len()));
            let has_default = is_braced && after.starts_with([':', '-', '+', '=']);
            if name.starts_with(|c: char| c.is_ascii_alphabetic() || c == '_') {
                let before = if has_default { nth } else { lines.len() };
                read.entry(name).and_modify(|known| *known = before.min(*known)).or_insert(before);
            }
        }
    }
    let is_unset = |(name, before): &(&str, usize)| !lines[..*before].iter().any(|line| sets(line, name));
    read.into_iter().filter(is_unset).map(|(name, _)| name).collect()
}

/// Whether a line of a shell's script gives this variable a value.
fn sets(line: &str, name: &str) -> bool {
    line.match_indices(name).any(|(at, _)| {
        let (before, after) = (&line[..at], &line[at + name.len()..]);
        let is_whole = !before.ends_with(|c: char| is_part(c) || c == '$' || c == '{') && !after.starts_with(is_part);
        is_whole && (after.starts_with('=') || ["for ", "read ", "read -r "].iter().any(|verb| before.ends_with(verb)))
    })
}

/// Whether a line of a shell's script reads a file that may set any variable: `source job.env`. One that activates an
/// environment sets none of the user's.
fn reads_file(line: &str) -> bool {
    let mut before = ";";
    let is_read = line.split_whitespace().any(|word| {
        let is_command = std::mem::replace(&mut before, word).ends_with([';', '&', '|']);
        word == "source" || word == "." && is_command
    });
    is_read && !["activate", "conda.sh"].iter().any(|known| line.contains(known))
}

/// Variables that a program in Python reads. Those with a default count, too: the job would silently run with it.
fn by_python(text: &str) -> BTreeSet<&str> {
    let mut read = BTreeSet::new();
    for begin in ["environ[", "environ.get(", "environ.setdefault(", "environ.pop(", "getenv("] {
        for (at, _) in text.match_indices(begin) {
            let rest = text[at + begin.len()..].trim_start();
            let Some(quote) = rest.chars().next().filter(|c| ['"', '\''].contains(c)) else { continue };
            let Some((name, after)) = rest[1..].split_once(quote) else { continue };
            let then = after.trim_start_matches([')', ']']).trim_start();
            let is_set = then.starts_with('=') && !then.starts_with("==");
            if !is_set {
                read.insert(name);
            }
        }
    }
    read
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_variables_get_a_hint() {
        let own = ["DATA", "SCRATCH", "RANK", "SEED"].map(str::to_owned).into();
        let env = [("SEED".to_owned(), "1".to_owned())].into();
        for (text, is_of_a_shell, wanted) in [
            ("cp $DATA/x \"${SCRATCH}\" # $X", true, "--export DATA,SCRATCH."),
            ("python3 a.py --data=$DATA --seed $SEED $RANK $OTHER $1", true, "--export DATA."),
            ("os.environ['DATA'], os.getenv(\"SCRATCH\")", false, "--export DATA,SCRATCH."),
            ("DATA=/x\nfor SCRATCH in a b; do ls $DATA $SCRATCH; done", true, ""),
            ("ls \\$SCRATCH $DATAS # $DATA", true, ""),
            ("DATA=${DATA:-/data}\nls $DATA", true, "--export DATA."),
            ("DATA=/x\nls ${DATA:-/data}", true, ""),
            ("source venv/bin/activate\nls $DATA .", true, "--export DATA."),
            ("ls $DATA\nset -a; . ./job.env\nls $SCRATCH", true, "--export DATA."),
            ("os.environ['DATA'] = '1'; os.environ.get('SCRATCH', 'x')", false, "--export SCRATCH."),
            ("os.environ['DATA'] = '1'; os.environ['SEED']", false, ""),
        ] {
            let hint = missing_variables_hint("job.sh", text, is_of_a_shell, &own, &env).unwrap_or_default();
            assert!(hint.ends_with(wanted) && hint.is_empty() == wanted.is_empty(), "{text}: {hint}");
        }
    }

    #[test]
    fn variables_set_by_the_wrapper_script_are_not_reported_missing() {
        let own = ["DATA", "SEED"].map(str::to_owned).into();
        let left = |text: &str| unset_by(text, &own).into_iter().collect::<Vec<_>>().join(" ");
        assert_eq!(left("export DATA=/x\npython3 x.py $SEED"), "SEED");
        assert_eq!(left("source job.env && python3 x.py"), "");
    }

    #[test]
    fn only_python_gets_the_pythonpath_hint() {
        let own = ["PYTHONPATH".to_owned()].into();
        let hint = |program: &str, env: &[&str]| {
            let env = env.iter().map(|name| ((*name).to_owned(), "/x".to_owned())).collect();
            modules(&[program.to_owned()], &own, &env).unwrap_or_default()
        };
        for program in ["python3", "train.py"] {
            assert!(hint(program, &[]).ends_with("--export PYTHONPATH."), "{program}");
        }
        assert_eq!((hint("bash", &[]).as_str(), hint("python3", &["PYTHONPATH"]).as_str()), ("", ""));
    }
}
