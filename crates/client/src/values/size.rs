//! Sizes of memory and disks, and rates.

use crate::exit::Failure;

/// `512`, `512MiB`, `1.5G`, `16GiB`: a plain number is MiB, and all units are powers of two.
pub fn size_mib(option: &str, text: &str) -> Result<u64, Failure> {
    let digits = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let unit = text[digits.len()..].to_ascii_lowercase();
    let shift: Option<u32> = match unit.as_str() {
        "" | "m" | "mb" | "mib" => Some(0),
        "g" | "gb" | "gib" => Some(10),
        "t" | "tb" | "tib" => Some(20),
        _ => None,
    };
    let value = shift.and_then(|shift| in_units(digits.trim(), 1 << shift));
    value.filter(|mib| *mib > 0).ok_or_else(|| {
        // Slurm's form for all memory of the node.
        let advice = match (option, value) {
            ("--mem", Some(0)) => "omit it to get a share of the node's memory in proportion to the job's GPUs",
            _ => "for example, 512MiB or 16GiB",
        };
        Failure::usage(format!("{option} {text:?} is not a valid memory size")).advise(advice)
    })
}

/// `1.5` units of so many MiB.
fn in_units(digits: &str, unit_mib: u64) -> Option<u64> {
    let Some((_, part)) = digits.split_once('.') else { return digits.parse::<u64>().ok()?.checked_mul(unit_mib) };
    let is_number = digits.starts_with(|c: char| c.is_ascii_digit()) && part.chars().all(|c| c.is_ascii_digit());
    let number = digits.parse::<f64>().ok().filter(|_| is_number)?;
    Some((number * unit_mib as f64).round() as u64)
}

/// A size as an option takes it: `16GiB`, `200MiB`.
pub fn spelled_mib(mib: u64) -> String {
    if mib.is_multiple_of(1_024) { format!("{}GiB", mib / 1_024) } else { format!("{mib}MiB") }
}

/// `100GB/s`, `500MB/s`; a plain number is MB/s.
pub fn rate_mbps(text: &str) -> Result<u32, Failure> {
    let lower = text.to_ascii_lowercase();
    let (digits, factor) = match lower.strip_suffix("gb/s") {
        Some(digits) => (digits, 1_000.0),
        None => (lower.strip_suffix("mb/s").unwrap_or(&lower), 1.0),
    };
    match digits.trim().parse::<f64>() {
        Ok(number) if number > 0.0 && number * factor <= f64::from(u32::MAX) => Ok((number * factor).round() as u32),
        _ => {
            Err(Failure::usage(format!("--min-bandwidth {text:?} is not a valid bandwidth"))
                .advise("for example, 100GB/s"))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_sizes_are_parsed_in_binary_units() {
        assert_eq!(size_mib("--mem", "16GiB").map_err(|failure| failure.message), Ok(16_384));
        assert_eq!(size_mib("--mem", "512").map_err(|failure| failure.message), Ok(512));
        assert_eq!(size_mib("--mem", "1.5G").map_err(|failure| failure.message), Ok(1_536));
        assert!(["1.5.5G", ".G", "1.-5G", "-1.5G", "1,5G"].iter().all(|text| size_mib("--mem", text).is_err()));
        assert_eq!([16_384, 200].map(spelled_mib), ["16GiB", "200MiB"]);
        assert!(size_mib("--mem", "lots").is_err());
        assert!(size_mib("--mem", "0").is_err_and(|failure| failure.advice.starts_with("omit it")));
        assert!(size_mib("--mem", "99999999999999999T").is_err());
    }
}
