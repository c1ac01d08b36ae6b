//! Each value in the manual matches the constant named in the comment after it.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use statemachine::settings::Settings;

/// Settings that no site can reach, or feel, and those that stand at another value from feature level 2 on.
const INNER: [&str; 6] =
    ["node_launch_fails", "chore_steps", "timers_per_entry", "planning", "nodes", "parts_per_lease"];

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// The pages in a directory and below it.
fn pages(dir: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(dir).expect("a directory") {
        let path = entry.expect("an entry").path();
        if path.is_dir() {
            found.extend(pages(&path));
        } else if path.extension().is_some_and(|extension| extension == "md") {
            found.push(path);
        }
    }
    found
}

/// (the text before the comment, file, name) of each value.
fn values(page: &str) -> Vec<(&str, &str, &str)> {
    let comments = page.match_indices("<!-- ").filter_map(|(at, start)| {
        let (file, name) = page[at + start.len()..].split_once(" -->")?.0.split_once(' ')?;
        Some((&page[..at], file, name))
    });
    comments.filter(|(_, file, _)| file.ends_with(".rs")).collect()
}

/// The value with which the text ends, such as `1,000,000`, `256 KiB` or `15 minutes`: in bytes and ms.
fn last_value(text: &str) -> Option<u64> {
    let text = text.trim_end();
    let before_unit = text.trim_end_matches(char::is_alphabetic);
    let factor = match &text[before_unit.len()..] {
        "" | "bytes" | "ms" => 1,
        "KiB" => 1 << 10,
        "MiB" => 1 << 20,
        "GiB" => 1 << 30,
        "s" | "second" | "seconds" => 1_000,
        "min" | "minute" | "minutes" => 60_000,
        "h" | "hour" | "hours" => 3_600_000,
        "d" | "day" | "days" => 86_400_000,
        _ => return None,
    };
    let digits = before_unit.trim_end().rsplit(|letter: char| !letter.is_ascii_digit() && letter != ',').next()?;
    Some(digits.replace(',', "").parse::<u64>().ok()? * factor)
}

/// The expression behind `const NAME: T =`, or `name:` among defaults.
fn expression<'a>(source: &'a str, name: &str) -> &'a str {
    let constant = format!("const {name}: ");
    let of_const = |line: &'a str| line.split_once(&constant)?.1.split_once(" = ")?.1.strip_suffix(';');
    let of_field = |line: &'a str| line.trim().strip_prefix(name)?.strip_prefix(": ")?.strip_suffix(',');
    let found = source.lines().find_map(|line| of_const(line).or_else(|| of_field(line)));
    found.unwrap_or_else(|| panic!("there is no {name}"))
}

/// Products and shifts of numbers and constants of the same file; a duration in ms.
fn computed(source: &str, expression: &str) -> u64 {
    if let Some(seconds) = expression.strip_prefix("Duration::from_secs(").and_then(|rest| rest.strip_suffix(')')) {
        return computed(source, seconds) * 1_000;
    }
    if let Some((left, right)) = expression.split_once(" << ") {
        return computed(source, left) << computed(source, right);
    }
    let factor = |text: &str| match text.replace('_', "").parse() {
        Ok(number) => number,
        Err(_) => computed(source, self::expression(source, text)),
    };
    expression.split(" * ").map(factor).product()
}

#[test]
fn documented_limits_match_the_source_code() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut documented = BTreeSet::from(INNER.map(String::from));
    for path in
        pages(&root.join("docs")).into_iter().chain(["SECURITY.md", "CONTRIBUTING.md"].map(|name| root.join(name)))
    {
        let page = read(&path);
        for (text, file, name) in values(&page) {
            let source = read(&root.join(file));
            let in_source = computed(&source, expression(&source, name));
            assert_eq!(last_value(text), Some(in_source), "{} on {name} in {file}", path.display());
            documented.insert(name.to_owned());
        }
    }
    assert!(documented.len() > 40, "{documented:?}");
    let settings = serde_json::to_value(Settings::default()).expect("plain fields");
    for name in settings.as_object().expect("a struct").keys() {
        assert!(documented.contains(name), "the manual does not give the value of {name}");
    }
}
