//! The value of `--gpus`.

use std::fmt;
use std::str::FromStr;

use proto::gpu_share::MILLI_PER_GPU;

/// How many GPUs a job wants or, only for `ares dev`, which machine to simulate.
#[derive(Clone, Debug, PartialEq)]
pub enum Gpus {
    Count(GpuCount),
    /// This many GPUs of one of these types, the first that has them.
    Types(Vec<String>, GpuCount),
    /// Thousandths of one GPU, of one of these types or of any.
    Share(Vec<String>, u32),
    Machine(String),
}

impl FromStr for Gpus {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.starts_with("sim:") {
            return Ok(Gpus::Machine(text.to_owned()));
        }
        // Slurm's forms: `gpu:2` for any type, `gpu:h100:2` for one type.
        let text = text.strip_prefix("gpu:").unwrap_or(text);
        if text.contains(':') {
            return parse_types(text);
        }
        match parse_share(text)? {
            Some(milli) => Ok(Gpus::Share(Vec::new(), milli)),
            None => text.parse().map(Gpus::Count),
        }
    }
}

impl Gpus {
    /// The GPU types that it names.
    pub fn types(&self) -> &[String] {
        match self {
            Self::Types(types, _) | Self::Share(types, _) => types,
            Self::Count(_) | Self::Machine(_) => &[],
        }
    }
}

/// Thousandths of a GPU, rounded down so that six shares of 1/6 fit.
pub(super) fn share_milli(fraction: f64) -> u32 {
    const ROUNDING_ERROR: f64 = 1e-9;
    (fraction * f64::from(MILLI_PER_GPU) + ROUNDING_ERROR) as u32
}

/// `None` if the text is not a decimal fraction.
fn parse_share(text: &str) -> Result<Option<u32>, String> {
    match text.parse().ok().filter(|_| text.contains('.')).map(share_milli) {
        milli @ (None | Some(1..MILLI_PER_GPU)) => Ok(milli),
        Some(_) => Err("expected an integer, or a share of one GPU from 0.001 to 0.999".to_owned()),
    }
}

/// `h100:8|a100:8`.
fn parse_types(text: &str) -> Result<Gpus, String> {
    let mut types: Vec<(String, GpuCount)> = Vec::new();
    let mut shares = Vec::new();
    for part in text.split('|').map(str::trim) {
        let read = part.split_once(':').filter(|(name, _)| !name.is_empty());
        let (name, count) = read.ok_or_else(|| format!("{part:?} is no TYPE:N; write such as 'h100:8|a100:8'"))?;
        let share = parse_share(count)?;
        types.push((name.to_owned(), if share.is_some() { GpuCount::exactly(1) } else { count.parse()? }));
        shares.push(share);
    }
    if shares.iter().any(|share| *share != shares[0]) {
        return Err("all types need the same share; --gpu-mem sizes a share by memory".to_owned());
    }
    let count = types[0].1;
    if let Some((name, other)) = types.iter().find(|(_, other)| *other != count) {
        let first = &types[0].0;
        return Err(format!(
            "{first}:{count} and {name}:{other} differ: a job has as many GPUs and processes whichever type it gets; \
             name one count, or submit a job for each"
        ));
    }
    let names = types.into_iter().map(|(name, _)| name).collect();
    Ok(match shares[0] {
        Some(milli) => Gpus::Share(names, milli),
        None => Gpus::Types(names, count),
    })
}

/// From `least` to `most` GPUs, where `most` is `least` doubled some number of times.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GpuCount {
    pub least: u32,
    pub most: u32,
}

impl GpuCount {
    pub fn exactly(count: u32) -> Self {
        Self { least: count, most: count }
    }
}

impl fmt::Display for GpuCount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.least == self.most { write!(f, "{}", self.least) } else { write!(f, "{}..{}", self.least, self.most) }
    }
}

/// `8` or `8..32`.
impl FromStr for GpuCount {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let number = |text: &str| text.parse().map_err(|_| format!("a number of GPUs is expected, not {text:?}"));
        let Some((least, most)) = text.split_once("..") else { return number(text).map(Self::exactly) };
        let (least, most): (u32, u32) = (number(least)?, number(most)?);
        let doubled = std::iter::successors(Some(least).filter(|count| *count > 0), |count| count.checked_mul(2));
        match doubled.take_while(|count| *count <= most).last() {
            Some(last) if last == most => Ok(Self { least, most }),
            Some(last) => {
                let below = if last == least { String::new() } else { format!("{least}..{last} or ") };
                let above = last.saturating_mul(2);
                Err(format!("{most} is not {least} doubled some times over; write {below}{least}..{above}"))
            }
            None => Err(format!("{text} begins with no number from 1 up to its second; write such as 8..32")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gpu_requests_accept_a_gpu_prefix() {
        assert!(matches!("gpu:1".parse(), Ok(Gpus::Count(count)) if count == GpuCount::exactly(1)));
        assert!(matches!("gpu:h100:2".parse(), Ok(Gpus::Types(types, _)) if types == ["h100"]));
    }

    #[test]
    fn a_gpu_range_must_end_at_a_power_of_two_multiple_of_its_start() {
        for (text, least, most) in [("8", 8, 8), ("0", 0, 0), ("8..8", 8, 8), ("8..32", 8, 32), ("3..12", 3, 12)] {
            assert_eq!(text.parse(), Ok(GpuCount { least, most }), "{text}");
        }
        for (text, wanted) in [
            ("8..24", "24 is not 8 doubled some times over; write 8..16 or 8..32"),
            ("8..12", "12 is not 8 doubled some times over; write 8..16"),
            ("0..8", "0..8 begins with no number from 1 up to its second; write such as 8..32"),
            ("8..4", "8..4 begins with no number from 1 up to its second; write such as 8..32"),
            ("8..", "a number of GPUs is expected, not \"\""),
            ("eight", "a number of GPUs is expected, not \"eight\""),
        ] {
            assert_eq!(text.parse::<GpuCount>(), Err(wanted.to_owned()), "{text}");
        }
    }

    #[test]
    fn every_gpu_share_round_trips_through_text() {
        for milli in 1..MILLI_PER_GPU {
            let text = crate::view::format_gpus(milli.into());
            assert!(matches!(text.parse(), Ok(Gpus::Share(_, parsed)) if parsed == milli), "{text}");
        }
        assert!(matches!("0.16667".parse(), Ok(Gpus::Share(_, 166))));
        assert!(matches!("t4:.5|l4:0.5".parse(), Ok(Gpus::Share(types, 500)) if types == ["t4", "l4"]));
        for text in ["1.5", "1.0", "0.0", "0.0009", "-0.5", "0.5..1", "nan", "t4:0.5|l4:1", "t4:0.5|l4:0.25"] {
            assert!(text.parse::<Gpus>().is_err(), "{text}");
        }
    }
}
