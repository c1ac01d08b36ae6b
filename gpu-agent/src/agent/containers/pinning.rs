//! Makes all nodes and attempts of a job run one version of an image that is named by a tag.
//!
//! The first node to prepare the job looks up the tag and proposes what it found. The cluster records the first proposal
//! as the job's *pin*. No node creates a container before it knows the pin, so a gang agrees before any rank starts.

use std::sync::Once;
use std::time::{Duration, Instant};

use proto::v1::{ImagePin, PinImageRequest};
use tonic::Code;

use super::runtime_commands::{ContainerRuntime, is_in_path, repository};
use super::{Container, Containers, PULL_REPORT_DELAY, RuntimeKind, pull_errors};
use crate::clock::wall_ms;
use crate::ipc::record::Failure;

const LEADER_RETRY_DELAY: Duration = Duration::from_secs(1);

impl Containers {
    /// Fetches the job's version of `tag`, and returns the name by which the runtime finds exactly that one.
    pub(super) fn fetch_pinned(
        &self,
        program: &dyn ContainerRuntime,
        token: u64,
        node_id: u32,
        tag: &str,
    ) -> Result<String, Failure> {
        // Of the tasks of an array that start here together, only the first asks the registry.
        let turn = self.turn(tag);
        let _turn = self.await_turn(&turn, token)?;
        let question = PinImageRequest { node_id, token, proposed: None };
        let pin = match self.ask_leader(&question)? {
            Some(pin) => pin,
            None => {
                let own = self.look_up(program, token, tag)?;
                self.ask_leader(&PinImageRequest { proposed: Some(own.clone()), ..question })?.unwrap_or(own)
            }
        };
        self.fetch_version(program, token, tag, &pin)
    }

    /// The job's pin, if it has one by now.
    fn ask_leader(&self, request: &PinImageRequest) -> Result<Option<ImagePin>, Failure> {
        loop {
            match self.0.runtime.block_on(self.0.client.pin_image(request.clone())) {
                Ok(reply) => return Ok(reply.pin),
                // A leader of the previous release records none.
                Err(proto::Error::Refused { code: Code::Unimplemented, .. }) => return Ok(None),
                Err(error) if matches!(error, proto::Error::Refused { .. }) || !self.wants(request.token) => {
                    return Err(Failure::node_fault(format!("cannot agree on the version of its image: {error}")));
                }
                Err(_) => std::thread::sleep(LEADER_RETRY_DELAY),
            }
        }
    }

    /// The version that the tag stands for now.
    fn look_up(&self, program: &dyn ContainerRuntime, token: u64, tag: &str) -> Result<ImagePin, Failure> {
        if program.kind() != RuntimeKind::Apptainer {
            self.refresh(program, token, tag)?;
        } else if is_in_path("skopeo") {
            self.tell(token, Container::Fetching);
        } else {
            let why = format!(
                "Apptainer needs skopeo to look up the tag of image {tag}: \
                 ask an admin to install it, or name a digest, as in IMAGE@sha256:..."
            );
            return Err(Failure { node_fault: false, is_permanent: true, why });
        }
        self.retry_patiently(tag, |_| program.identify(tag))
    }

    /// Pulls the tag, also if this agent has pulled it before. An image that someone else put in the store stays as it is.
    fn refresh(&self, program: &dyn ContainerRuntime, token: u64, tag: &str) -> Result<(), Failure> {
        self.keep_for(token, tag);
        let Some(old_bytes) = program.bytes(tag) else { return self.pull(program, token, tag) };
        if !self.images().has(tag) {
            return Ok(());
        }
        self.make_room(program);
        let old_id = program.identify(tag).map(|old| old.id);
        let began = Instant::now();
        let report = Once::new();
        let is_wanted = || {
            // A tag that has not moved takes only a moment, which is not worth a notice.
            if began.elapsed() > PULL_REPORT_DELAY {
                report.call_once(|| self.tell(token, Container::Fetching));
            }
            self.wants(token)
        };
        if let Err(stderr) = program.fetch(tag, &is_wanted) {
            let failure = pull_errors::classify(tag, &stderr);
            if failure.is_permanent || failure.node_fault || !self.wants(token) {
                return Err(failure);
            }
            // Most tags never move, so an outage of the registry must not stop all jobs.
            tracing::warn!(image = tag, "{}; using the version that was pulled last", failure.why);
            return Ok(());
        }
        let new_bytes = program.bytes(tag).unwrap_or(old_bytes);
        self.images().fetched(tag, new_bytes, wall_ms());
        // The old version has lost its name, but still takes room.
        if let Ok(old_id) = old_id
            && program.identify(tag).is_ok_and(|new| new.id != old_id)
        {
            self.images().fetched(&old_id, old_bytes, wall_ms());
        }
        Ok(())
    }

    fn fetch_version(
        &self,
        program: &dyn ContainerRuntime,
        token: u64,
        tag: &str,
        pin: &ImagePin,
    ) -> Result<String, Failure> {
        let by_digest = format!("{}@{}", repository(tag), pin.digest);
        if is_stored(program, pin) {
            for name in [tag, &by_digest, &pin.id] {
                self.images().used(name, wall_ms());
            }
            return Ok(pin.id.clone());
        }
        let mut cause = "it is in no registry, so load it on every node".to_owned();
        if !pin.digest.is_empty() {
            match self.fetch(program, token, &by_digest) {
                Ok(()) => return Ok(by_digest),
                Err(failure) if failure.is_permanent => cause = failure.why,
                Err(failure) => return Err(failure),
            }
        }
        // An image that was built on a node and then pushed has another digest in the registry, but the same ID.
        if program.kind() != RuntimeKind::Apptainer && !pin.id.is_empty() {
            match self.refresh(program, token, tag) {
                Ok(()) if is_stored(program, pin) => return Ok(pin.id.clone()),
                Err(failure) if !failure.is_permanent => return Err(failure),
                _ => {}
            }
        }
        let version = if pin.digest.is_empty() { &pin.id } else { &pin.digest };
        let why = format!(
            "a node lacks version {version} of image {tag}, which the job must run everywhere. \
             A new job, or ares resubmit --afresh, looks up the tag again. The cause: {cause}"
        );
        // Another node may have it.
        Err(Failure { node_fault: false, is_permanent: false, why })
    }
}

fn is_stored(program: &dyn ContainerRuntime, pin: &ImagePin) -> bool {
    !pin.id.is_empty() && program.bytes(&pin.id).is_some()
}
