//! Each value in docs/reference/limits.md matches the constant named in the comment after it.

use std::collections::BTreeSet;
use std::path::Path;

use statemachine::settings::Settings;

/// Settings that no site can reach, or feel, and those that stand at another value from feature level 2 on.
const INNER: [&str; 6] =
    ["node_launch_fails", "chore_steps", "timers_per_entry", "planning", "nodes", "parts_per_lease"];

fn read(path: &str) -> String {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    std::fs::read_to_string(root.join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// (what the page says, file, name) of each value.
fn values(page: &str) -> Vec<(&str, &str, &str)> {
    fn value(line: &str) -> Option<(&str, &str, &str)> {
        let (before, after) = line.split_once(" <!-- ")?;
        let (file, name) = after.split_once(" -->")?.0.split_once(' ')?;
        Some((before.rsplit("| ").next()?, file, name))
    }
    page.lines().filter_map(value).collect()
}

/// `1,000,000`, `256 KiB`, `15 min`: in bytes and ms.
fn parse_documented(text: &str) -> u64 {
    let (number, unit) = text.split_once(' ').unwrap_or((text, ""));
    let number: u64 = number.replace(',', "").parse().unwrap_or_else(|_| panic!("{text:?} is no value"));
    number
        * match unit {
            "" | "bytes" => 1,
            "KiB" => 1 << 10,
            "MiB" => 1 << 20,
            "GiB" => 1 << 30,
            "s" => 1_000,
            "min" => 60_000,
            "h" => 3_600_000,
            "d" => 86_400_000,
            _ => panic!("{text:?} has no known unit"),
        }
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
    let page = read("docs/reference/limits.md");
    let values = values(&page);
    assert!(values.len() > 40, "{values:?}");
    for (text, file, name) in &values {
        let source = read(file);
        let is = computed(&source, expression(&source, name));
        assert_eq!(
            parse_documented(text),
            is,
            "docs/reference/limits.md says {text} of {name} in {file}, which is {is}"
        );
    }
    let settings = serde_json::to_value(Settings::default()).expect("plain fields");
    let documented: BTreeSet<&str> = values.iter().map(|(_, _, name)| *name).chain(INNER).collect();
    for name in settings.as_object().expect("a struct").keys() {
        assert!(documented.contains(name.as_str()), "docs/reference/limits.md does not tell of {name}");
    }
}
