//! The settings that an agent refuses. Its start and `ares config check` both use these checks.

use nix::unistd::geteuid;

use super::cluster::enrollment;
use super::cluster::identity::Membership;
use super::node::privileges;
use super::{ContainmentChoice, Error, Options};
use crate::ipc::record::Containment;
use crate::shim::isolation::private_tmp;

/// What a start would refuse, as far as another process can tell. What it cannot tell passes, since an error blocks a reload.
pub fn errors(options: &Options) -> Vec<Error> {
    // Without a join token, the node may be about to join a secure cluster.
    let is_open = !options.join_token.expose().is_empty()
        && options.ca.is_none()
        && matches!(enrollment::load(&options.dir), Ok(None));
    let exposure = if is_open && !options.insecure { check_exposure(options) } else { Ok(()) };
    [exposure, check_isolation(options)].into_iter().filter_map(Result::err).collect()
}

fn check_isolation(options: &Options) -> Result<(), Error> {
    let has_namespace = match options.hold {
        Some(ContainmentChoice::Cgroup | ContainmentChoice::Weak) => false,
        None if !options.private_tmp => return Ok(()),
        // The agent may have rights that this account lacks.
        _ if !geteuid().is_root() => true,
        _ => matches!(privileges::containment(options, None, "")?, Containment::PidNamespace { .. }),
    };
    check_private_tmp(options, has_namespace)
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

/// Refuses `--private-tmp` where it cannot work, rather than let jobs share what the operator meant to separate.
pub(super) fn check_private_tmp(options: &Options, has_namespace: bool) -> Result<(), Error> {
    if !options.private_tmp {
        return Ok(());
    }
    if !has_namespace {
        return Err(Error::Rights("--private-tmp needs the containment pidns: see ares doctor".into()));
    }
    let dir = options.dir.canonicalize().unwrap_or_else(|_| options.dir.clone());
    match private_tmp::DIRECTORIES.into_iter().find(|hidden| dir.starts_with(hidden) || options.dir.starts_with(hidden))
    {
        Some(hidden) => {
            Err(Error::Rights(format!("--private-tmp would hide --dir from jobs: choose one outside {hidden}")))
        }
        None => Ok(()),
    }
}
