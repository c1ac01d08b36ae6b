//! The cluster's feature level: replicas of an earlier release silently ignore what they don't know.

use api_model::request::NeedsLevel;
use proto::{Client, v1};

use crate::exit::{CONFLICT, Failure};

/// An option that earlier releases would silently ignore: whether it is given, its name, and the feature level that it
/// needs.
pub type GatedOption = (bool, &'static str, u32);

/// Refuses given options that the cluster would silently ignore.
pub async fn needs_level(client: &Client, newer: &[GatedOption]) -> Result<(), Failure> {
    if newer.iter().any(|(is_given, ..)| *is_given) { check_level(level(client).await?, newer) } else { Ok(()) }
}

/// Refuses a request with fields that the cluster would silently ignore.
pub async fn require_level_of(client: &Client, request: &impl NeedsLevel) -> Result<(), Failure> {
    needs_level(client, &gated_options(request)).await
}

pub fn gated_options(request: &impl NeedsLevel) -> Vec<GatedOption> {
    request.level_requirements().iter().map(|field| (true, field.flag, field.level)).collect()
}

/// The cluster's feature level.
pub async fn level(client: &Client) -> Result<u32, Failure> {
    Ok(client.status(v1::StatusRequest {}).await?.level.max(1))
}

pub fn check_level(level: u32, newer: &[GatedOption]) -> Result<(), Failure> {
    let too_new = newer.iter().find(|(is_given, _, needed)| *is_given && *needed > level);
    let Some((_, option, needed)) = too_new else { return Ok(()) };
    let what = format!("{option} needs feature level {needed}, the cluster uses {level}");
    Err(Failure::new(CONFLICT, what)
        .advise(format!("omit it, or ask an admin to upgrade all replicas and run ares cluster level {needed}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_option_is_rejected_below_its_feature_level() {
        let newer = [(true, "--nice", 2), (false, "--absent", 9), (true, "--queue-hint", 3)];
        let refused = |level| check_level(level, &newer).err().map(|failure| failure.message);
        assert_eq!(refused(1).as_deref(), Some("--nice needs feature level 2, the cluster uses 1"));
        assert_eq!(refused(2).as_deref(), Some("--queue-hint needs feature level 3, the cluster uses 2"));
        assert_eq!(refused(3), None);
    }
}
