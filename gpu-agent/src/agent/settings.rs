//! The settings that an agent refuses. Its start and `ares config check` both use these checks.

use super::leader_client::enrollment;
use super::leader_client::identity::Membership;
use super::{Error, Options};

/// What a start would refuse, as far as another process can tell. What it cannot tell passes, since an error blocks a reload.
pub fn errors(options: &Options) -> Vec<Error> {
    // Without a join token, the node may be about to join a secure cluster.
    let is_open = !options.join_token.expose().is_empty()
        && options.ca.is_none()
        && matches!(enrollment::load(&options.dir), Ok(None));
    let exposure = if is_open && !options.insecure { check_exposure(options) } else { Ok(()) };
    exposure.err().into_iter().collect()
}

/// Refuses to expose job output to the whole network unless the operator has allowed that.
pub(super) fn check_exposure(options: &Options) -> Result<(), Error> {
    if options.listen.ip().is_loopback() {
        return Ok(());
    }
    if !options.insecure {
        let has_joined = !Membership::at(&options.dir).cluster().is_empty();
        return Err(Error::Exposed { listen: options.listen, has_joined });
    }
    tracing::warn!(listen = %options.listen, "--insecure: every user who reaches this address can read the jobs' output, and run commands in them");
    Ok(())
}
