//! The keys of a site's rules, as the site file and the protocol spell them.

pub const MAX_RULES: usize = 256;

pub const WHEN: &str = "when";
pub const UNLESS: &str = "unless";
pub const DEFAULT: &str = "default";
pub const REQUIRE: &str = "require";
pub const PER_USER: &str = "per-user";
pub const PER_TENANT: &str = "per-tenant";
pub const TOTAL: &str = "total";
pub const MESSAGE: &str = "message";

/// The tables of a rule, in the order in which they are printed.
pub const TABLES: [&str; 7] = [WHEN, UNLESS, DEFAULT, REQUIRE, PER_USER, PER_TENANT, TOTAL];

/// A cap on one GPU type has the key `types.NAME`.
pub const TYPES: &str = "types";
pub const GIVEN: &str = "given";

/// What the value of a key is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Unit {
    Names,
    Count,
    Milliseconds,
    Mebibytes,
}

const CONDITION_KEYS: &[(&str, Unit)] = &[
    ("user", Unit::Names),
    ("tenant", Unit::Names),
    ("partition", Unit::Names),
    ("class", Unit::Names),
    ("gpu-type", Unit::Names),
    ("kind", Unit::Names),
    ("gpus", Unit::Count),
    ("nodes", Unit::Count),
    ("cores", Unit::Count),
    ("mem", Unit::Mebibytes),
    ("cores-per-gpu", Unit::Count),
    ("mem-per-gpu", Unit::Mebibytes),
    ("time-limit", Unit::Milliseconds),
    ("gpu-time", Unit::Milliseconds),
    ("tasks", Unit::Count),
    (GIVEN, Unit::Names),
];

const DEFAULT_KEYS: &[(&str, Unit)] = &[
    ("partition", Unit::Names),
    ("class", Unit::Names),
    ("gpu-type", Unit::Names),
    ("time-limit", Unit::Milliseconds),
    ("cores", Unit::Count),
    ("cores-per-gpu", Unit::Count),
    ("mem", Unit::Mebibytes),
    ("mem-per-core", Unit::Mebibytes),
    ("mem-per-gpu", Unit::Mebibytes),
];

const CAP_KEYS: &[(&str, Unit)] = &[
    ("gpus", Unit::Count),
    (TYPES, Unit::Count),
    ("cores", Unit::Count),
    ("mem", Unit::Mebibytes),
    ("jobs", Unit::Count),
    ("pending", Unit::Count),
];

/// Whether the table's numbers may be ranges.
pub fn is_condition(table: &str) -> bool {
    [WHEN, UNLESS, REQUIRE].contains(&table)
}

pub fn is_cap(table: &str) -> bool {
    [PER_USER, PER_TENANT, TOTAL].contains(&table)
}

/// The keys of one of [`TABLES`].
pub fn keys_of(table: &str) -> &'static [(&'static str, Unit)] {
    match table {
        WHEN | UNLESS | REQUIRE => CONDITION_KEYS,
        DEFAULT => DEFAULT_KEYS,
        PER_USER | PER_TENANT | TOTAL => CAP_KEYS,
        _ => &[],
    }
}

pub fn unit_of(table: &str, key: &str) -> Option<Unit> {
    let key = if capped_type(key).is_some() { TYPES } else { key };
    keys_of(table).iter().find(|(known, _)| *known == key).map(|(_, unit)| *unit)
}

/// The GPU type of a key such as `types.h100`.
pub fn capped_type(key: &str) -> Option<&str> {
    key.strip_prefix(TYPES)?.strip_prefix('.')
}

/// `at most 24`, `1 d to 7 d`. `most` is `u64::MAX` for a range without an upper end. `apply` stores this text.
pub fn describe_range(unit: Unit, least: u64, most: u64) -> String {
    let amount = |number: u64| match unit {
        Unit::Milliseconds => crate::text::span(number),
        Unit::Mebibytes if number > 0 && number.is_multiple_of(1_024) => format!("{} GiB", number / 1_024),
        Unit::Mebibytes => format!("{number} MiB"),
        Unit::Names | Unit::Count => number.to_string(),
    };
    match (least, most) {
        (0 | u64::MAX, u64::MAX) => "unlimited".to_owned(),
        _ if least == most => amount(least),
        (0, _) => format!("at most {}", amount(most)),
        (_, u64::MAX) => format!("at least {}", amount(least)),
        _ => format!("{} to {}", amount(least), amount(most)),
    }
}
