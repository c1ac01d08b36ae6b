//! Expands the brackets of a Slurm constraint: `(a|b)&c` becomes `a&c|b&c`.

use crate::error::SlurmError;

/// Bounds the expansion and the nesting. The cluster's own limit on terms is lower.
const MAX_SIZE: usize = 64;
const MAX_BYTES: usize = 4_096;

/// `[a|b]` requests the same feature on all nodes, which Ares can only guarantee for a single node.
pub fn expand(text: &str, is_single_node: bool) -> Result<String, SlurmError> {
    let invalid = |why: &str| SlurmError::new(format!("Invalid feature specification {text:?}: {why}"));
    if text.len() > MAX_BYTES {
        return Err(SlurmError::new(format!("Invalid feature specification: longer than {MAX_BYTES} bytes")));
    }
    if text.contains('*') {
        return Err(invalid("node counts are not supported"));
    }
    if text.contains('[') && text.contains('|') && !is_single_node {
        return Err(invalid("[a|b] needs --nodes=1; name one feature, or write (a|b) if the nodes may differ"));
    }
    if text.trim().is_empty() {
        return Ok(String::new());
    }
    let mut rest = text;
    let expanded = alternatives(&mut rest, 0).map_err(invalid)?;
    if rest.is_empty() { Ok(expanded.join("|")) } else { Err(invalid("unbalanced brackets")) }
}

fn consume(rest: &mut &str, any_of: &[char]) -> bool {
    *rest = rest.trim_start();
    rest.strip_prefix(any_of).inspect(|after| *rest = after).is_some()
}

fn alternatives(rest: &mut &str, depth: usize) -> Result<Vec<String>, &'static str> {
    let mut all = Vec::new();
    loop {
        let mut product = operand(rest, depth)?;
        while consume(rest, &['&', ',']) {
            let next = operand(rest, depth)?;
            if product.len() * next.len() > MAX_SIZE {
                return Err("too many alternatives");
            }
            product = product.iter().flat_map(|left| next.iter().map(move |right| format!("{left}&{right}"))).collect();
        }
        all.append(&mut product);
        if !consume(rest, &['|']) {
            return Ok(all);
        }
    }
}

fn operand(rest: &mut &str, depth: usize) -> Result<Vec<String>, &'static str> {
    if depth > MAX_SIZE {
        return Err("too many brackets");
    }
    for (open, close) in [('(', ')'), ('[', ']')] {
        if consume(rest, &[open]) {
            let inner = alternatives(rest, depth + 1)?;
            return if consume(rest, &[close]) { Ok(inner) } else { Err("unbalanced brackets") };
        }
    }
    let (term, after) = rest.split_at(rest.find(['&', ',', '|', '(', ')', '[', ']']).unwrap_or(rest.len()));
    *rest = after;
    if term.is_empty() { Err("a feature is missing") } else { Ok(vec![term.trim().to_owned()]) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A random expression over the features `yes` and `no`, and its value.
    fn expression(seed: &mut u64, depth: u32) -> (String, bool) {
        *seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        let coin = *seed >> 63 == 1;
        if depth == 0 {
            return (if coin { "yes" } else { "no" }.to_owned(), coin);
        }
        let ((left, a), (right, b)) = (expression(seed, depth - 1), expression(seed, depth - 1));
        if coin { (format!("({left}&{right})"), a && b) } else { (format!("( {left} | {right} )"), a || b) }
    }

    #[test]
    fn expansion_preserves_the_value_of_random_expressions() {
        let mut seed = 1;
        for _ in 0..200 {
            let (text, value) = expression(&mut seed, 3);
            let flat = expand(&text, false).expect("a valid expression");
            assert_eq!(flat.split('|').any(|terms| terms.split('&').all(|term| term == "yes")), value, "{text}");
            assert!((1..text.len()).all(|end| expand(&text[..end], false).is_err()), "a prefix of {text}");
        }
    }

    #[test]
    fn unsupported_constraint_syntax_is_rejected() {
        assert_eq!(expand("[a|b],c", true).as_deref(), Ok("a&c|b&c"));
        for text in ["[a|b]", "a*2", "a)", "a&", &"(".repeat(100_000), &["(a|b)"; 30].join("&")] {
            assert!(expand(text, false).is_err(), "{text}");
        }
    }
}
