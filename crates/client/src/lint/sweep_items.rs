//! Hints about sweeps. A task's item is appended to its command as arguments. If a shell drops them, all tasks do the
//! same work and succeed.

use proto::v1;

use super::slurm_usage::is_of_a_shell;
use crate::input::shell_script::{self, code, plain};

/// Whether the job's tasks have words of their own.
pub fn has_some(body: &v1::Body) -> bool {
    body.attached.as_ref().is_some_and(|attached| !attached.items.is_empty())
}

/// `file`: the name and text of the job's script; `text_of`: the text of another file, if it is here.
pub fn sweep_hint(
    body: &v1::Body,
    file: Option<(&str, &str)>,
    text_of: &dyn Fn(&str) -> Option<String>,
) -> Option<String> {
    let attached = body.attached.as_ref().filter(|_| has_some(body))?;
    let words = if attached.json_items { "its JSON item" } else { "its line" };
    if plain(&body.argv).any(|word| word.contains("{}") && !word.contains([' ', '\n', '('])) {
        return Some(format!("{{}} is not a placeholder. Remove it: each task gets {words} as extra arguments."));
    }
    let typed = shell_script::scripts(&body.argv).next();
    let (name, text) = match typed {
        Some(at) => ("The command", body.argv[at].as_str()),
        None => file.filter(|(name, text)| is_of_a_shell(body, name, text))?,
    };
    let text = text.lines().map(code).collect::<Vec<_>>().join("\n");
    // Behind `sh -c SCRIPT` the first word is the name of the script.
    let lacks_name = typed.is_some_and(|at| at + 1 == body.argv.len());
    if lacks_name && expands(&text, "0") {
        return None;
    }
    if expands(&text, "@*#123456789") || loops(&text) {
        return lacks_name.then(|| {
            "Each task loses its first argument, which becomes the shell's $0. Add a dummy argument, such as sh, after the quoted script.".to_owned()
        });
    }
    let knows = |text: &str| ["ARES_TASK_", "ARRAY_TASK_ID"].iter().any(|name| text.contains(name));
    if knows(&text) || shell_script::needed(&text).iter().filter_map(|word| text_of(word)).any(|text| knows(&text)) {
        return None;
    }
    let end = if lacks_name { ", and add a dummy argument, such as sh, after the quoted script" } else { "" };
    Some(format!(
        "{name} reads neither \"$@\" nor ARES_TASK_ITEM, so all tasks may do the same work. Pass \"$@\" to your program{end}."
    ))
}

/// Whether a script has `$X` or `${X` with one of these characters.
fn expands(text: &str, names: &str) -> bool {
    text.split('$').skip(1).any(|rest| rest.strip_prefix('{').unwrap_or(rest).starts_with(|c| names.contains(c)))
}

/// Whether a script goes through its arguments without naming them: `getopts`, `for word; do`.
fn loops(text: &str) -> bool {
    let words: Vec<&str> =
        text.split(|c: char| c.is_whitespace() || c == ';').filter(|word| !word.is_empty()).collect();
    words.contains(&"getopts") || words.windows(3).any(|three| three[0] == "for" && three[2] == "do")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unused_sweep_arguments_get_a_hint() {
        let text_of = |name: &str| (name == "item.py").then(|| "os.environ['ARES_TASK_ITEM']".to_owned());
        for (line, script, wanted) in [
            ("bash -c 'source env && python train.py'", "", "The command reads neither \"$@\" nor ARES_TASK_ITEM"),
            ("sh -c 'python3 train.py \"$@\"'", "", "Each task loses its first argument"),
            ("job.sh", "#!/bin/sh\n# $1 is the rate\ncd $(dirname $0)\npython3 train.py", "job.sh reads neither"),
            ("python3 train.py {}", "", "{} is not a placeholder. Remove it"),
            ("sh -c 'python3 train.py \"$@\"' sh", "", ""),
            ("sh -c 'python3 train.py $0 $1'", "", ""),
            ("sh -c 'python3 train.py $ARES_TASK_ITEM'", "", ""),
            ("sh -c 'python3 item.py'", "", ""),
            ("job.sh", "#!/bin/sh\npython3 train.py --lr ${1:-0.1}", ""),
            ("job.sh", "#!/bin/sh\nfor word; do echo $word; done", ""),
            ("train.py", "#!/usr/bin/python3\nimport sys", ""),
            ("python3 train.py", "", ""),
        ] {
            let attached = Some(v1::Attached { items: "0.1 7".into(), ..Default::default() });
            let body = v1::Body { argv: shlex::split(line).unwrap(), attached, ..Default::default() };
            let file = (!script.is_empty()).then_some((line, script));
            let hint = sweep_hint(&body, file, &text_of).unwrap_or_default();
            assert!(hint.starts_with(wanted) && hint.is_empty() == wanted.is_empty(), "{line}: {hint}");
            assert_eq!(sweep_hint(&v1::Body { attached: None, ..body }, file, &text_of), None, "no sweep");
        }
    }
}
