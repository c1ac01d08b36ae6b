//! `--anywhere`, `--cluster`, `--region` and their conditions: the clusters that a job may run in.

use api_model::request::{Input, JobRequest};

use crate::exit::Failure;
use crate::output::humanize::spelled;
use crate::values::{optional_ms, size_mib};

/// The shortest `--return-after` that a cluster takes.
const MIN_RETURN_AFTER_MS: u64 = 30_000;

/// Parses and checks these flags.
pub(super) fn resolve(request: &mut JobRequest) -> Result<(), Failure> {
    request.cluster.iter_mut().chain(&mut request.region).for_each(|name| *name = normalize(name));
    request.data.iter_mut().try_for_each(|data| data.parse(parse_data_set))?;
    let return_after_ms = optional_ms("--return-after", request.return_after.text())?;
    if request.region.as_deref() == Some("") {
        return Err(Failure::usage("--region is empty").advise("specify a region, or use --anywhere"));
    }
    if (1..MIN_RETURN_AFTER_MS).contains(&return_after_ms) {
        let what = format!("--return-after {} is too short", request.return_after.text());
        return Err(Failure::usage(what).advise(format!("use {} or more", spelled(MIN_RETURN_AFTER_MS))));
    }
    request.return_after = Input::Value(return_after_ms);
    let has_conditions = request.max_price.is_some() || !request.data.is_empty() || return_after_ms > 0;
    if has_conditions && !request.is_federated() {
        return Err(Failure::usage(
            "--max-price, --data and --return-after are for jobs that may run in another cluster",
        )
        .advise("add --anywhere or --cluster NAME"));
    }
    Ok(())
}

fn normalize(name: &str) -> String {
    name.trim().to_ascii_lowercase()
}

fn parse_data_set(text: &str) -> Result<(String, u64), Failure> {
    let invalid = || Failure::usage(format!("--data {text:?} has no size")).advise("for example, imagenet:150GiB");
    let (name, size) = text.rsplit_once(':').ok_or_else(invalid)?;
    Ok((normalize(name), size_mib("--data", size)?))
}
