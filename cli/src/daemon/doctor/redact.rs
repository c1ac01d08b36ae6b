//! Removes secrets from the text of a bundle. Its sources already leave out the known places; this covers copies in
//! logs and error messages.

pub(super) const REDACTED: &str = "[redacted]";
/// Of access tokens, service tokens, passes and the three kinds of invitation.
const TOKEN_PREFIXES: [&str; 6] = ["ares-t-", "ares-s-", "ares-p-", "ares-r-", "ares-m-", "ares-l-"];
/// Shorter values, such as `1` or `ib0`, also occur in unrelated text.
const MIN_SECRET_BYTES: usize = 8;

/// Replaces the given secrets, all tokens, and the credentials and path of each URL.
pub(super) fn redact(text: &str, secrets: &[String]) -> String {
    let mut secrets: Vec<&str> = secrets.iter().map(|secret| secret.trim()).collect();
    secrets.retain(|secret| secret.len() >= MIN_SECRET_BYTES);
    // Longest first, since one may contain another.
    secrets.sort_by_key(|secret| std::cmp::Reverse(secret.len()));
    let mut text = text.to_owned();
    for secret in secrets {
        text = text.replace(secret, REDACTED);
    }
    for prefix in TOKEN_PREFIXES {
        text = replace_after(&text, prefix, |_| REDACTED.to_owned());
    }
    replace_after(&text, "://", host_only)
}

/// Replaces the word that follows each `marker`.
fn replace_after(text: &str, marker: &str, replacement: impl Fn(&str) -> String) -> String {
    let (mut result, mut rest) = (String::new(), text);
    while let Some((before, after)) = rest.split_once(marker) {
        let end = after.find(|c: char| c.is_whitespace() || ['"', '\\'].contains(&c)).unwrap_or(after.len());
        result.extend([before, marker, &replacement(&after[..end])]);
        rest = &after[end..];
    }
    result + rest
}

/// `url` has no scheme.
fn host_only(url: &str) -> String {
    let without_login = url.rsplit_once('@').map_or(url, |(_, rest)| rest);
    match without_login.split_once(['/', '?', '#']) {
        // An `@` may also be part of the path, and then what follows is no host.
        _ if url.split_once('/').is_some_and(|(_, path)| path.contains('@')) => REDACTED.to_owned(),
        Some((host, _)) => format!("{host}/{REDACTED}"),
        None => without_login.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn redaction_removes_secrets_and_keeps_the_surrounding_text() {
        let secrets = ["hunter22\n", "hunter22-and-more", "ib0"].map(str::to_owned);
        for (text, expected) in [
            ("hunter22-and-more hunter22 on ib0", "[redacted] [redacted] on ib0"),
            ("ares-replica got \"ares-t-0a1b\"", "ares-replica got \"ares-t-[redacted]\""),
            ("https://ann:pw@host:1/a?key=b failed", "https://host:1/[redacted] failed"),
            ("http://host/a@b http://host:2", "http://[redacted] http://host:2"),
        ] {
            assert_eq!(redact(text, &secrets), expected);
        }
    }

    #[test]
    fn redaction_removes_secrets_from_arbitrary_text() {
        const PIECES: [&str; 10] = ["://", "ares-p-", "@", "/", "é", "\u{a0}", "\"", " ", "?", "hunter22"];
        for number in 0..10_000 {
            let text: String = [1, 10, 100, 1_000].map(|digit| PIECES[number / digit % 10]).concat();
            assert!(!redact(&text, &["hunter22".to_owned()]).contains("hunter22"), "{text}");
        }
    }
}
