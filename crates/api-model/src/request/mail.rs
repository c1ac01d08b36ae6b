//! The values of `--mail-type`.

/// The types that a cluster sends mail for.
pub const SUPPORTED_TYPES: [&str; 4] = ["BEGIN", "END", "FAIL", "TIME_LIMIT"];
/// Slurm's other types, which are accepted because scripts name them.
pub const IGNORED_TYPES: [&str; 7] =
    ["REQUEUE", "INVALID_DEPEND", "STAGE_OUT", "TIME_LIMIT_90", "TIME_LIMIT_80", "TIME_LIMIT_50", "ARRAY_TASKS"];

pub fn parse_type(text: &str) -> Result<String, &'static str> {
    let name = text.trim().to_ascii_uppercase();
    let is_known = SUPPORTED_TYPES.iter().chain(&IGNORED_TYPES).chain(&["ALL", "NONE"]).any(|known| *known == name);
    if is_known { Ok(name) } else { Err("it is BEGIN, END, FAIL, TIME_LIMIT, ALL or NONE") }
}
