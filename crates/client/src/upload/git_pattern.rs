//! Translates a line of a gitignore file for the `ignore` crate, which expands braces, has no escapes in character
//! classes, and rejects patterns that git tolerates.

use std::str::Chars;

/// `None` if git matches nothing with it.
pub fn translate(line: &str) -> Option<String> {
    let (mut glob, mut chars) = (String::new(), line.chars());
    while let Some(c) = chars.next() {
        match c {
            '\\' if chars.as_str().trim_end() == "/" => return None,
            '\\' => glob.extend([c, chars.next()?]),
            '{' | '}' => glob.extend(['\\', c]),
            '[' => glob += &class(&mut chars)?,
            '*' if chars.as_str().starts_with("**") => {}
            _ => glob.push(c),
        }
    }
    Some(glob)
}

/// Consumes a character class after its opening bracket.
fn class(chars: &mut Chars<'_>) -> Option<String> {
    let member = |chars: &mut Chars<'_>| chars.next().and_then(|c| if c == '\\' { chars.next() } else { Some(c) });
    let negation = if chars.as_str().starts_with(['!', '^']) { chars.next()?.to_string() } else { String::new() };
    let mut members: Vec<String> = Vec::new();
    while members.is_empty() || !chars.as_str().starts_with(']') {
        let rest = chars.as_str();
        if let Some((name, after)) = rest.strip_prefix("[:").and_then(|rest| rest.split_once(":]")) {
            members.push(format!("[:{name}:]"));
            *chars = after.chars();
            continue;
        }
        let low = member(chars)?;
        let is_range = chars.as_str().starts_with('-') && !chars.as_str().starts_with("-]");
        let high = if is_range { chars.next().and_then(|_| member(chars))? } else { low };
        members.push(if high > low { format!("{low}-{high}") } else { low.to_string() });
    }
    chars.next();
    // `]` is literal only at the start, `-` at the end, and `!` after another member. No file name has a NUL.
    members.insert(0, "\0".to_owned());
    members.sort_by_key(|member| (!member.starts_with(']'), member.starts_with('-')));
    members.dedup();
    Some(format!("[{negation}{}]", members.concat()))
}
