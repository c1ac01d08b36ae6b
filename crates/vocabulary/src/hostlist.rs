//! Slurm's hostlist syntax.

/// As in DNS.
const MAX_NAME_BYTES: usize = 255;

/// The names in `gpu[01-04,07],login1`, unless there are more than `limit` or one is too long. White space
/// separates names as commas do.
pub fn expand(text: &str, limit: usize) -> Option<Vec<String>> {
    let mut names = Vec::new();
    let mut rest = text.trim_start_matches(is_separator);
    while !rest.is_empty() {
        let mut is_inside = false;
        let ends = |c: char| {
            is_inside = if is_inside { c != ']' } else { c == '[' };
            is_separator(c) && !is_inside
        };
        let end = rest.find(ends).unwrap_or(rest.len());
        names.extend(expand_item(&rest[..end], limit)?);
        if names.len() > limit {
            return None;
        }
        rest = rest[end..].trim_start_matches(is_separator);
    }
    Some(names)
}

fn is_separator(c: char) -> bool {
    c == ',' || c.is_whitespace()
}

fn expand_item(item: &str, limit: usize) -> Option<Vec<String>> {
    let mut names = vec![String::new()];
    let mut rest = item;
    let longest = |names: &[String]| names.iter().map(String::len).max().unwrap_or(0);
    while let Some((before, after)) = rest.split_once('[') {
        let (ranges, behind) = after.split_once(']')?;
        let numbers: Vec<_> = ranges.split(',').map(str::trim).map(numbers).collect::<Option<_>>()?;
        let numbers: Vec<String> = numbers.into_iter().flatten().take(limit.saturating_add(1)).collect();
        if names.len() * numbers.len() > limit || longest(&names) + before.len() > MAX_NAME_BYTES {
            return None;
        }
        let with = |name: &String| numbers.iter().map(|number| format!("{name}{before}{number}")).collect::<Vec<_>>();
        names = names.iter().flat_map(with).collect();
        rest = behind;
    }
    if longest(&names) + rest.len() > MAX_NAME_BYTES {
        return None;
    }
    names.iter_mut().for_each(|name| name.push_str(rest));
    Some(names)
}

/// `07` to `12` of `07-12`, each with as many digits as the first.
fn numbers(range: &str) -> Option<impl Iterator<Item = String> + use<>> {
    let (first, last) = range.split_once('-').unwrap_or((range, range));
    let (width, first, last) = (first.len(), digits(first)?, digits(last)?);
    (first <= last).then(|| (first..=last).map(move |number| format!("{number:0width$}")))
}

/// A whole number of at most 12 digits, so that sums and products stay small.
pub fn digits(text: &str) -> Option<u64> {
    let is_number = (1..=12).contains(&text.len()) && text.bytes().all(|byte| byte.is_ascii_digit());
    if is_number { text.parse().ok() } else { None }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hostlists_are_expanded() {
        let names = |text: &str| expand(text, 100).map(|names| names.join(" "));
        assert_eq!(names("gpu[01-03,07],login1").as_deref(), Some("gpu01 gpu02 gpu03 gpu07 login1"));
        assert_eq!(names("r[1-2]n[09-10]x").as_deref(), Some("r1n09x r1n10x r2n09x r2n10x"));
        assert_eq!(names(" ,a b\tc\r\nd,, n[1, 2]\n").as_deref(), Some("a b c d n1 n2"));
        assert_eq!(names("").as_deref(), Some(""));
        for text in ["n[1-2", "n[2-1]", "n[1-200]", "r[1-20]n[1-20]", "n[a]"] {
            assert_eq!(names(text), None, "{text}");
        }
    }
}
