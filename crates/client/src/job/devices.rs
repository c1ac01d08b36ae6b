//! The value of `--device`.

use std::collections::HashMap;
use std::str::FromStr;

/// `fpga:2`, or `fpga` for one. A license is named alike.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Device {
    of: String,
    count: u32,
}

impl FromStr for Device {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (of, count) = text.split_once(':').unwrap_or((text, "1"));
        let count = count.parse().ok().filter(|count| *count > 0 && !of.is_empty());
        let count = count.ok_or_else(|| format!("{text:?} is no TYPE:N; write such as fpga:1"))?;
        Ok(Self { of: of.to_ascii_lowercase(), count })
    }
}

/// How many of each. What is named again adds up.
pub(super) fn counts(devices: &[Device]) -> HashMap<String, u32> {
    let mut counts: HashMap<String, u32> = HashMap::new();
    for Device { of, count } in devices {
        let all = counts.entry(of.clone()).or_default();
        *all = all.saturating_add(*count);
    }
    counts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_device_without_a_number_is_one() {
        let read = |texts: &[&str]| texts.iter().map(|text| text.parse()).collect::<Result<Vec<Device>, _>>();
        let devices = read(&["fpga:2", "solver", "FPGA"]).expect("all are devices");
        assert_eq!(counts(&devices), HashMap::from([("fpga".to_owned(), 3), ("solver".to_owned(), 1)]));
        for wrong in ["", ":1", "fpga:", "fpga:0", "fpga:a:1", "fpga:-1"] {
            assert_eq!(read(&[wrong]), Err(format!("{wrong:?} is no TYPE:N; write such as fpga:1")));
        }
    }
}
