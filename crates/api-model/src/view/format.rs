//! How views write times, durations, tokens and unset values.

use schemars::JsonSchema;
use serde::Serialize;

#[derive(Serialize, JsonSchema)]
#[schemars(inline, extend("format" = "date-time"))]
pub struct Timestamp(String);

impl Timestamp {
    pub(super) fn new(unix_ms: i64) -> Self {
        Self(time(unix_ms))
    }

    /// `None` for zero.
    pub fn optional(unix_ms: i64) -> Option<Self> {
        non_empty(&time(unix_ms)).map(Self)
    }

    /// For fields in which zero is a valid time.
    pub(super) fn or_epoch(unix_ms: i64) -> Self {
        if unix_ms == 0 { Self(jiff::Timestamp::UNIX_EPOCH.to_string()) } else { Self::new(unix_ms) }
    }
}

/// RFC 3339 in UTC; empty for zero.
pub fn time(unix_ms: i64) -> String {
    if unix_ms == 0 {
        return String::new();
    }
    jiff::Timestamp::from_millisecond(unix_ms).map(|at| at.to_string()).unwrap_or_default()
}

/// `7d12h`, `90m`: a duration in the form that options accept.
pub fn spelled(ms: u64) -> String {
    const UNITS: [(u64, &str); 5] = [(86_400_000, "d"), (3_600_000, "h"), (60_000, "m"), (1_000, "s"), (1, "ms")];
    if ms == proto::lease::UNLIMITED_MS {
        return proto::lease::UNLIMITED.to_owned();
    }
    let mut left = ms;
    let part = |(unit, name): (u64, &str)| {
        let count = left / unit;
        left %= unit;
        (count > 0).then(|| format!("{count}{name}"))
    };
    let text: String = UNITS.into_iter().filter_map(part).collect();
    if text.is_empty() { "0s".to_owned() } else { text }
}

/// The same for a duration that 0 turns off.
pub fn or_never(ms: u64) -> String {
    if ms == 0 { "never".to_owned() } else { spelled(ms) }
}

/// `0.25` or `8`, from thousandths of a GPU.
pub fn format_gpus(milli: u64) -> String {
    proto::gpu_share::fraction(milli).to_string()
}

/// `0.25 GPU`, `1 GPU` or `8 GPUs`.
pub fn counted_gpus(milli: u64) -> String {
    let is_singular = (1..=u64::from(proto::gpu_share::MILLI_PER_GPU)).contains(&milli);
    format!("{} GPU{}", format_gpus(milli), if is_singular { "" } else { "s" })
}

/// `None` for whole GPUs.
pub(super) fn gpu_share(milli: u32) -> Option<f64> {
    non_zero(milli).map(proto::gpu_share::fraction)
}

pub(super) fn token(token: u64) -> Option<String> {
    (token != 0).then(|| token.to_string())
}

pub fn non_empty(text: &str) -> Option<String> {
    (!text.is_empty()).then(|| text.to_owned())
}

pub(crate) fn non_zero<T: Default + PartialEq>(number: T) -> Option<T> {
    (number != T::default()).then_some(number)
}
