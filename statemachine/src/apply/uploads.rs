//! The life of an upload: reserved, confirmed as durable, pinned by jobs, expired. Expiry and submission are both decided
//! here, in log order, so a job either pins its archive or is refused.
//!
//! Refuses LIMIT (size and quota), INVALID_SPEC and NOT_FOUND. Changes no key.

use std::collections::{BTreeMap, BTreeSet};

use super::jobs::submit;
use crate::command::context::{Ctx, DONE};
use crate::command::{Code, Rejection, Reply, SubmitJob};
use crate::id::JobId;
use crate::record::{Service, StoredUpload, UploadLimits};
use crate::spec::MAX_LIMIT_MS;
use crate::state::violation::{Violation, must};
use crate::state::{HOUR_MS, State};
use crate::text::{clip, span};

const MIB: u64 = 1 << 20;
/// An archive is never removed sooner after its last use, which leaves its client time to submit.
const MIN_UPLOAD_KEEP_MS: u64 = HOUR_MS;
const MAX_UPLOADS_PER_USER: usize = 10_000;
/// Allowance for the compressed header of one file.
const HEADER_BYTES: u64 = 128;

pub(super) fn reserve(state: &mut State, user: &str, digest: String, size: u64) -> Result<Reply, Rejection> {
    let (key, now_ms) = (StoredUpload::key(user, &digest), state.meta.clock_ms);
    match state.uploads.get(&key) {
        Some(known) if known.size == size => return DONE,
        Some(known) if known.is_durable => {
            let detail = format!("size is {size}, but the archive with this digest has {} bytes", known.size);
            return Err(Rejection::new(Code::InvalidSpec, detail));
        }
        _ => {}
    }
    let limits = state.meta.settings.planning.uploads;
    // Incompressible data grows slightly.
    if size > limits.max_mib * (MIB + MIB / 100) + limits.max_files * HEADER_BYTES {
        let detail = format!("the archive has {} MiB, the limit is {} MiB", size.div_ceil(MIB), limits.max_mib);
        return Err(Rejection::new(Code::Limit, detail));
    }
    for evicted in evictions(state, user, &key, size)? {
        state.uploads.remove(&evicted);
    }
    let serial = state.meta.next_upload;
    state.meta.next_upload = serial.saturating_add(1);
    state.uploads.insert(key, StoredUpload { serial, digest, size, is_durable: false, jobs: 0, used_ms: now_ms });
    DONE
}

/// The user's least recently used archives that must go for a new one to fit the quota.
fn evictions(state: &State, user: &str, new: &str, size: u64) -> Result<Vec<String>, Rejection> {
    let (prefix, quota_mib) = (StoredUpload::key(user, ""), state.meta.settings.planning.uploads.quota_mib);
    let own = state.uploads.range(prefix.clone()..).take_while(|(key, _)| key.starts_with(&prefix));
    let mut own: Vec<_> = own.filter(|(key, _)| *key != new).collect();
    let (mut count, mut bytes) = (own.len(), own.iter().map(|(_, upload)| upload.size).sum::<u64>());
    own.retain(|(_, upload)| is_idle(state, upload, MIN_UPLOAD_KEEP_MS));
    own.sort_by_key(|(_, upload)| upload.used_ms);
    let mut evicted = Vec::new();
    while count >= MAX_UPLOADS_PER_USER || bytes + size > quota_mib * MIB {
        let Some((key, upload)) = own.get(evicted.len()) else {
            let (held, more) = (bytes.div_ceil(MIB), size.div_ceil(MIB));
            let detail = format!(
                "{more} MiB would exceed the upload quota of {quota_mib} MiB and {MAX_UPLOADS_PER_USER} uploads: \
                 {user} has {held} MiB in {count} that jobs need or that were used in the last hour"
            );
            return Err(Rejection::new(Code::Limit, detail));
        };
        (count, bytes) = (count - 1, bytes - upload.size);
        evicted.push((*key).clone());
    }
    Ok(evicted)
}

pub(super) fn confirm(state: &mut State, user: &str, digest: &str, serial: u64) -> Result<Reply, Rejection> {
    let (key, now_ms) = (StoredUpload::key(user, digest), state.meta.clock_ms);
    if state.uploads.get(&key).is_none_or(|upload| upload.serial != serial) {
        return Err(unknown(state, user, digest));
    }
    state.uploads.update(&key, |upload| (upload.is_durable, upload.used_ms) = (true, now_ms));
    DONE
}

/// Submits a job of this cluster. Guests bypass this: their archive stays in their home cluster.
pub(super) fn submit_and_pin(state: &mut State, ctx: &mut Ctx<'_>, job: Box<SubmitJob>) -> Result<Reply, Rejection> {
    let Some(upload) = &job.body.upload else { return submit::apply(state, ctx, job) };
    let key = StoredUpload::key(ctx.actor, &upload.digest);
    if !state.uploads.get(&key).is_some_and(|stored| stored.is_durable) {
        return Err(unknown(state, ctx.actor, &upload.digest));
    }
    let reply = submit::apply(state, ctx, job)?;
    state.uploads.update(&key, |stored| stored.jobs = stored.jobs.saturating_add(1));
    Ok(reply)
}

/// Call this before the job leaves memory. An array holds one pin for all its tasks.
pub(super) fn unpin(state: &mut State, id: JobId) {
    let Some(key) = state.upload_key(id).filter(|_| state.bodies.contains(&id)) else { return };
    let now_ms = state.meta.clock_ms;
    state.uploads.update(&key, |upload| (upload.jobs, upload.used_ms) = (upload.jobs.saturating_sub(1), now_ms));
}

/// Adds or removes the pins that keep a service's archives while it has no instances.
pub(super) fn count_service_pin(state: &mut State, service: &Service, change: i64) {
    let now_ms = state.meta.clock_ms;
    for key in service_keys(service) {
        state.uploads.update(&key, |it| (it.jobs, it.used_ms) = (it.jobs.saturating_add_signed(change), now_ms));
    }
}

fn service_keys(service: &Service) -> impl Iterator<Item = String> {
    service
        .templates()
        .filter_map(|template| Some(StoredUpload::key(&service.owner, &template.body.upload.as_ref()?.digest)))
}

/// Runs once per hour of cluster time. `before_ms` is the clock at the previous entry.
pub(super) fn expire(state: &mut State, before_ms: u64) {
    if before_ms / HOUR_MS == state.meta.clock_ms / HOUR_MS {
        return;
    }
    let keep_ms = state.meta.settings.planning.uploads.keep_ms;
    for (key, upload) in state.uploads.clone().iter() {
        if is_idle(state, upload, keep_ms) {
            state.uploads.remove(key);
        }
    }
}

fn is_idle(state: &State, upload: &StoredUpload, for_ms: u64) -> bool {
    upload.jobs == 0 && upload.used_ms.saturating_add(for_ms) <= state.meta.clock_ms
}

fn unknown(state: &State, user: &str, digest: &str) -> Rejection {
    let (digest, keep) = (clip(digest), span(state.meta.settings.planning.uploads.keep_ms));
    Rejection::new(Code::NotFound, format!("{user} has no upload {digest}; unused uploads are kept for up to {keep}"))
}

impl State {
    /// The archive of a job in memory; `None` for a guest.
    pub fn upload_of(&self, id: JobId) -> Option<&StoredUpload> {
        self.uploads.get(&self.upload_key(id)?)
    }

    fn upload_key(&self, id: JobId) -> Option<String> {
        let upload = self.body(id)?.upload.as_ref()?;
        let job = &self.jobs.get(&id)?.value;
        job.origin().is_none().then(|| StoredUpload::key(self.user_name(job.user), &upload.digest))
    }

    pub(crate) fn check_uploads(&self) -> Result<(), Violation> {
        const INVARIANT: &str = "uploads_pinned";
        let mut pins = BTreeMap::<String, u64>::new();
        let of_services = self.services.iter().flat_map(|(_, service)| service_keys(service));
        for key in self.bodies.iter().filter_map(|(id, _)| self.upload_key(*id)).chain(of_services) {
            let is_durable = self.uploads.get(&key).is_some_and(|upload| upload.is_durable);
            must(is_durable, INVARIANT, || format!("upload {key} is in use, but not durable"))?;
            *pins.entry(key).or_default() += 1;
        }
        let mut serials = BTreeSet::new();
        for (key, upload) in self.uploads.iter() {
            let jobs = pins.get(key).copied().unwrap_or(0);
            must(upload.jobs == jobs, INVARIANT, || format!("{jobs} jobs name {upload:?}"))?;
            let is_unique = upload.serial < self.meta.next_upload && serials.insert(upload.serial);
            must(is_unique, INVARIANT, || format!("the serial number of {upload:?} is not unique"))?;
        }
        Ok(())
    }
}

impl UploadLimits {
    pub(super) fn updated(self, change: Self) -> Self {
        let pick = |new, old| if new == 0 { old } else { new };
        Self {
            max_mib: pick(change.max_mib, self.max_mib),
            max_files: pick(change.max_files, self.max_files),
            quota_mib: pick(change.quota_mib, self.quota_mib),
            keep_ms: pick(change.keep_ms, self.keep_ms),
        }
    }

    /// The bounds also rule out overflow in this module.
    pub(crate) fn validation_errors(&self) -> Vec<String> {
        [
            ("upload_size_mib", self.max_mib, 1, 16_384),
            ("upload_files", self.max_files, 1, 1_000_000),
            ("upload_quota_mib", self.quota_mib, 1, 1 << 24),
            ("upload_keep_ms", self.keep_ms, MIN_UPLOAD_KEEP_MS, MAX_LIMIT_MS),
        ]
        .into_iter()
        .filter(|(_, value, min, max)| !(min..=max).contains(&value))
        .map(|(name, value, min, max)| format!("{name} is {value}, must be {min} to {max}"))
        .collect()
    }
}
