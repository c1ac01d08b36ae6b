//! Parses the dotenv files of `--env-file`. Errors quote only variable names, since values may be secrets.

use std::collections::HashMap;

use crate::exit::{Failure, USAGE};
use crate::user_text::excerpt::Source;

/// Of all `${NAME}` in a file together, since each line can double a value.
const MAX_EXPANSION_BYTES: usize = 1 << 20;

/// Reads the files in order. Later values override earlier ones.
pub fn read(paths: &[String]) -> Result<HashMap<String, String>, Failure> {
    let mut env = HashMap::new();
    for path in paths {
        let source = Source::read(path).map_err(|failure| match failure.code {
            USAGE => Failure::usage(format!("{path} is not valid UTF-8 text")).advise("save it as UTF-8"),
            _ => failure,
        })?;
        parse(&source, &mut env)?;
    }
    Ok(env)
}

fn parse(source: &Source, env: &mut HashMap<String, String>) -> Result<(), Failure> {
    let (mut rest, mut budget) = (source.text.as_str(), MAX_EXPANSION_BYTES);
    loop {
        // Concatenated files have a byte order mark each.
        rest = rest.trim_start_matches(|c: char| c.is_whitespace() || c == '\u{feff}');
        if rest.is_empty() {
            return Ok(());
        }
        rest = parse_entry(rest, env, &mut budget).map_err(|cause| {
            let line = 1 + source.text[..source.text.len() - rest.len()].matches('\n').count();
            Failure::usage(format!("{}, line {line}: {cause}", source.name))
        })?;
    }
}

/// Parses one assignment or comment, and returns the text after it.
fn parse_entry<'a>(text: &'a str, env: &mut HashMap<String, String>, budget: &mut usize) -> Result<&'a str, String> {
    let (line, rest) = split_line(text);
    if line.starts_with('#') {
        return Ok(rest);
    }
    let (left, _) = line.split_once('=').ok_or("expected NAME=VALUE")?;
    let name = left.strip_prefix("export ").or_else(|| left.strip_prefix("export\t")).unwrap_or(left).trim();
    if name.is_empty() || !name.chars().all(|c| c.is_ascii_alphanumeric() || "_.-".contains(c)) {
        return Err("invalid variable name; expected NAME=VALUE".into());
    }
    let right = &text[left.len() + 1..];
    let start = right.trim_start_matches(|c: char| c.is_whitespace() && c != '\n');
    let (value, rest) = match start.chars().next() {
        Some('“' | '‘' | '„') => return Err("use straight quotes instead of typographic ones".into()),
        Some(quote @ ('"' | '\'')) => {
            let (value, after) = parse_value(&start[1..], Some(quote), env, budget)?;
            let (tail, rest) = split_line(after);
            if !tail.trim().is_empty() && !tail.trim().starts_with('#') {
                return Err("unexpected text after the closing quote".into());
            }
            (value, rest)
        }
        _ => {
            let (value, _) = split_line(right);
            let end = [" #", "\t#"].into_iter().filter_map(|comment| value.find(comment)).min();
            (parse_value(value[..end.unwrap_or(value.len())].trim(), None, env, budget)?.0, rest)
        }
    };
    env.insert(name.to_owned(), value);
    Ok(rest)
}

/// Returns the value up to the closing quote, or else the end, and the text after it.
fn parse_value<'a>(
    text: &'a str,
    quote: Option<char>,
    env: &HashMap<String, String>,
    budget: &mut usize,
) -> Result<(String, &'a str), String> {
    let (mut value, mut chars) = (String::new(), text.chars());
    // For each open `${NAME:-`, the length to cut the value back to if its default is unused.
    let mut defaults: Vec<Option<usize>> = Vec::new();
    while let Some(c) = chars.next() {
        match c {
            _ if Some(c) == quote && defaults.is_empty() => return Ok((value, chars.as_str())),
            _ if Some(c) == quote => break,
            '}' if !defaults.is_empty() => value.truncate(defaults.pop().flatten().unwrap_or(usize::MAX)),
            '\\' if quote == Some('"') => match chars.next() {
                Some('n') => value.push('\n'),
                Some(escaped @ ('"' | '\\' | '$')) => value.push(escaped),
                other => value.extend(std::iter::once(c).chain(other)),
            },
            '$' if quote != Some('\'') && chars.as_str().starts_with('{') => {
                let reference = &chars.as_str()[1..];
                let (name, rest) = reference.split_at(reference.find([':', '}']).ok_or_else(|| unset(""))?);
                let has_default = rest.starts_with(":-");
                let rest = rest.strip_prefix(":-").or_else(|| rest.strip_prefix('}')).ok_or_else(|| unset(""))?;
                let is_unused = defaults.last().is_some_and(Option::is_some);
                let expansion = env.get(name).cloned().or_else(|| std::env::var(name).ok());
                let expansion =
                    expansion.or((has_default || is_unused).then(String::new)).ok_or_else(|| unset(name))?;
                *budget = budget
                    .checked_sub(expansion.len())
                    .ok_or_else(|| format!("variables expand to more than {} MiB", MAX_EXPANSION_BYTES >> 20))?;
                value.push_str(&expansion);
                if has_default {
                    defaults.push((is_unused || !expansion.is_empty()).then_some(value.len()));
                }
                chars = rest.chars();
            }
            _ => value.push(c),
        }
    }
    if !defaults.is_empty() {
        return Err("missing closing brace".into());
    }
    if quote.is_some() { Err("missing closing quote".into()) } else { Ok((value, "")) }
}

fn unset(name: &str) -> String {
    let is_name = !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    let name = if is_name { name } else { "..." };
    format!("${{{name}}} must name a variable that is set; use single quotes for literal text")
}

fn split_line(text: &str) -> (&str, &str) {
    text.split_once('\n').unwrap_or((text, ""))
}

#[cfg(test)]
mod tests {
    use rand::prelude::*;

    use super::*;

    fn value(text: &str) -> Result<String, String> {
        let mut env = HashMap::new();
        parse(&Source { name: ".env".into(), text: text.into() }, &mut env).map_err(|failure| failure.message)?;
        Ok(env.remove("A").unwrap_or_default())
    }

    #[test]
    fn dotenv_syntax_is_accepted() {
        for (text, expected) in [
            ("# note\n\nexport A = a b # note", "a b"),
            ("A=1\nA=x#y=$z\\n", "x#y=$z\\n"),
            ("B=\nC=c\nA=${B:-${NOT_SET:-${C}/d}}}", "c/d}"),
            ("B=b\nA=${B:-${NOT_SET}x}y", "by"),
            ("A= # note\nB=1", ""),
            ("A='${B}\n\\n' # note", "${B}\n\\n"),
            ("B=/d\nA=\"${B}/\\\"\\n\"", "/d/\"\n"),
        ] {
            assert_eq!(value(text).as_deref(), Ok(expected), "{text}");
        }
    }

    #[test]
    fn errors_name_the_line_but_no_secret() {
        for line in
            ["secret", "A: secret=", "A='secret", "A='x'secret", "A=${X:?secret}", "A=${X:-secret", "A=“secret”"]
        {
            let message = value(&format!("B=1\n{line}")).expect_err(line);
            assert!(message.starts_with(".env, line 2: ") && !message.contains("secret"), "{message}");
        }
    }

    #[test]
    fn random_values_round_trip_and_random_files_do_not_panic() {
        const PIECES: [&str; 13] = ["A", "A=", " ", "#", "'", "\"", "\\", "${", "}", "\n", "ü", "\u{a0}", "export "];
        for seed in 0..2_000 {
            let mut rng = StdRng::seed_from_u64(seed);
            let text: String =
                (0..rng.random_range(0..12)).map(|_| PIECES[rng.random_range(0..PIECES.len())]).collect();
            assert!(value(&text).err().is_none_or(|message| message.starts_with(".env, line ")), "seed {seed}");
            let escaped = text.replace('\\', "\\\\").replace('"', "\\\"").replace('$', "\\$");
            assert_eq!(value(&format!("A=\"{escaped}\"\n")), Ok(text), "seed {seed}");
        }
    }

    #[test]
    fn variable_expansion_size_is_bounded() {
        let doubled = |times| value(&format!("A=x\n{}", "A=${A}${A}\n".repeat(times)));
        assert_eq!(doubled(10).map(|value| value.len()), Ok(1 << 10));
        assert!(doubled(21).is_err());
    }
}
