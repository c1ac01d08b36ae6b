//! `--anywhere`, `--cluster`, `--region` and their conditions: the clusters that a job may run in.

use proto::v1;

use crate::exit::Failure;
use crate::output::humanize::spelled;
use crate::values::{optional_ms, size_mib, spelled_mib};

const CLUSTERS: &str = "Other clusters";
/// The shortest `--return-after` that a cluster takes.
const RETURN_AFTER_MS: u64 = 30_000;

#[derive(Clone, Debug, Default, clap::Args)]
pub struct AbroadArgs {
    /// Run in a partner cluster if it starts there much sooner. Its command and variables go there; its files don't
    #[arg(long, conflicts_with_all = ["cluster", "region"], help_heading = CLUSTERS)]
    anywhere: bool,
    /// Run in one of these clusters: ares clusters. This one only if it is named
    #[arg(long, value_delimiter = ',', value_name = "NAME", help_heading = CLUSTERS)]
    cluster: Vec<String>,
    /// Run in a cluster of this region
    #[arg(long, value_name = "REGION", help_heading = CLUSTERS)]
    region: Option<String>,
    /// Only in partners that ask at most this for a GPU hour, such as 2.50
    #[arg(long, value_name = "PRICE", value_parser = hundredths, help_heading = CLUSTERS)]
    max_price: Option<u32>,
    /// A data set that the job copies where a cluster lacks it, which counts as waiting: imagenet:150GiB; may be repeated
    #[arg(long, value_delimiter = ',', value_name = "NAME:SIZE", help_heading = CLUSTERS)]
    data: Vec<String>,
    /// Take it back from a partner that is silent for so long, at least 30s; there it is ended before [default: never]
    #[arg(long, default_value = "", hide_default_value = true, value_name = "TIME", help_heading = CLUSTERS)]
    return_after: String,
}

/// `2.5` as 250.
pub fn hundredths(text: &str) -> Result<u32, String> {
    let (whole, part) = text.split_once(['.', ',']).unwrap_or((text, "0"));
    let is_number = |digits: &str| !digits.is_empty() && digits.bytes().all(|digit| digit.is_ascii_digit());
    let digits = (is_number(whole) && is_number(part) && part.len() <= 2).then(|| format!("{whole}{part:0<2}"));
    digits.and_then(|digits| digits.parse().ok()).ok_or_else(|| "a price is a number such as 2 or 2.50".to_owned())
}

/// 250 as `2.50`.
pub fn price(hundredths: u32) -> String {
    format!("{}.{:02}", hundredths / 100, hundredths % 100)
}

impl AbroadArgs {
    /// `None`: the job stays in the cluster that it is submitted to.
    pub fn read(&self) -> Result<Option<v1::Abroad>, Failure> {
        let named = |text: &str| text.trim().to_ascii_lowercase();
        let data_set = |text: &String| {
            let wrong =
                || Failure::usage(format!("--data {text:?} has no size")).advise("write such as imagenet:150GiB");
            let (name, size) = text.rsplit_once(':').ok_or_else(wrong)?;
            Ok((named(name), size_mib("--data", size)?))
        };
        let abroad = v1::Abroad {
            clusters: self.cluster.iter().map(|name| named(name)).collect(),
            region: self.region.as_deref().map(named).unwrap_or_default(),
            max_price: self.max_price,
            data: self.data.iter().map(data_set).collect::<Result<_, Failure>>()?,
            return_after_ms: optional_ms("--return-after", &self.return_after)?,
        };
        if self.region.is_some() && abroad.region.is_empty() {
            return Err(Failure::usage("--region is empty").advise("name one, or write --anywhere"));
        }
        if (1..RETURN_AFTER_MS).contains(&abroad.return_after_ms) {
            let what = format!("--return-after {} is too short", self.return_after);
            return Err(Failure::usage(what).advise(format!("write {} or more", spelled(RETURN_AFTER_MS))));
        }
        let may_leave = self.anywhere || !abroad.clusters.is_empty() || !abroad.region.is_empty();
        if !may_leave && abroad != v1::Abroad::default() {
            return Err(Failure::usage(
                "--max-price, --data and --return-after are for jobs that may run in another cluster",
            )
            .advise("add --anywhere, --cluster NAME or --region REGION"));
        }
        Ok(may_leave.then_some(abroad))
    }
}

/// The options that say this.
pub fn options(abroad: &v1::Abroad) -> Vec<String> {
    let v1::Abroad { clusters, region, max_price, data, return_after_ms } = abroad;
    let mut data: Vec<String> = data.iter().map(|(name, mib)| format!("{name}:{}", spelled_mib(*mib))).collect();
    data.sort_unstable();
    let valued = [
        ("--cluster", clusters.join(",")),
        ("--region", region.clone()),
        ("--max-price", max_price.map(price).unwrap_or_default()),
        ("--data", data.join(",")),
        ("--return-after", if *return_after_ms > 0 { spelled(*return_after_ms) } else { String::new() }),
    ];
    let said =
        valued.into_iter().filter(|(_, value)| !value.is_empty()).flat_map(|(option, value)| [option.into(), value]);
    (clusters.is_empty() && region.is_empty()).then(|| "--anywhere".to_owned()).into_iter().chain(said).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prices_are_read_as_people_write_them() {
        let read = ["2", "2.5", "2,50", "0.07", "2.505", "-1", "$2", "", "2.", "99999999999"]
            .map(|text| hundredths(text).ok());
        assert_eq!(read, [Some(200), Some(250), Some(250), Some(7), None, None, None, None, None, None]);
    }
}
