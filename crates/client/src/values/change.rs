//! Relative changes of a duration, such as `+1h`. The cluster adds them up, so that concurrent ones all count.

use crate::exit::Failure;

/// `None` if the text has no sign. `amount_ms` parses what follows it.
pub fn change_ms(text: &str, amount_ms: impl Fn(&str) -> Result<u64, Failure>) -> Result<Option<i64>, Failure> {
    let Some(amount) = text.strip_prefix(['+', '-']) else { return Ok(None) };
    let ms = i64::try_from(amount_ms(amount)?).unwrap_or(i64::MAX);
    Ok(Some(if text.starts_with('-') { -ms } else { ms }))
}
