//! Builds the registration request, and handles its rejection.

use std::collections::BTreeMap;
use std::path::Path;

use proto::{reason, v1};

use super::Agent;
use crate::agent::containers::{LABEL, RuntimeKind};
use crate::agent::core::{AttemptListing, Event};
use crate::agent::leader_client::enrollment;
use crate::agent::leader_client::session::{another_cluster, for_commit, is_final, is_removed, with_advice};
use crate::agent::{Error, ExitReason};

/// A registration with more labels is refused.
const MAX_LABELS: usize = 32;

/// The operator's labels, and those that describe the hardware unless the operator has set them. The NVLink domain is
/// `nvlink` for constraints, and `switch` as the innermost topology level. Each GPU type is a label, so that a
/// constraint or a partition can select it.
pub(super) fn labels(
    configured: &BTreeMap<String, String>,
    nvlink_domain: Option<&str>,
    gpus: &[v1::GpuFacts],
) -> BTreeMap<String, String> {
    let of_domain = nvlink_domain.into_iter().flat_map(|domain| [("switch", domain), ("nvlink", domain)]);
    let of_types = gpus.iter().map(|gpu| (gpu.r#type.as_str(), "yes"));
    let mut labels = configured.clone();
    for (key, value) in of_domain.chain(of_types) {
        // One place stays free for the container label.
        if labels.len() + 1 < MAX_LABELS {
            labels.entry(key.to_owned()).or_insert_with(|| value.to_owned());
        }
    }
    labels
}

impl Agent {
    pub(super) fn register(&self, listing: AttemptListing) {
        let first = self.core.epoch() == 0;
        // The leader assumes one containment for all jobs of an unreachable node, so report the weakest.
        let kill = self.weakly_held.values().max().map_or(self.facts.kill.as_str(), |word| word).to_owned();
        let request = v1::RegisterRequest {
            machine: Some(v1::MachineFacts { kill, ..self.facts.clone() }),
            max_token: self.max_token,
            fence_new: self.fence_new,
            running: listing.running,
            finished: listing.finished,
            dead: listing.dead,
            after_epoch: listing.after_epoch,
            instance: self.identity.instance.to_vec().into(),
            has_other_name: first && self.other_name().is_some(),
            has_history: true,
            looked_up: false,
        };
        let client = for_commit(&self.client);
        let (events, refusals) = (self.senders.events.clone(), self.senders.refusals.clone());
        let (generation, troubles) = (self.joined.generation, self.troubles.clone());
        let (servers, known) = (self.options.servers.clone(), self.joined.cluster.clone());
        let (membership, name) = (self.identity.membership.clone(), self.facts.name.clone());
        let (dir, checkpoints) = (self.identity.dir.clone(), self.checkpoints.clone());
        let (history, unsettled) = (self.history.clone(), self.core.unsettled(crate::clock::boot_ms()));
        tokio::spawn(async move {
            let event = match history.register(&client, &checkpoints, request, unsettled).await {
                Ok((reply, _)) if reply.incarnation < generation => {
                    let leader = client.leader().unwrap_or_default();
                    client.found_silent(&leader);
                    if troubles.should_log("an older generation") {
                        let certificate = client.is_encrypted().then_some(&*dir);
                        let both = (reply.incarnation, generation);
                        tracing::warn!("{}", older_generation_message(&leader, both, &name, certificate));
                    }
                    Event::RegisterFailed
                }
                Ok((reply, _)) if reply.node_id == 0 => Event::Overtaken { epoch: reply.epoch },
                Ok((reply, undecided)) => {
                    let _ = events.send(Event::Undecided(undecided));
                    Event::Registered(reply)
                }
                Err(error) if first && is_final(&error) || is_removed(&error) => {
                    // The refusal may be that of the directory's own cluster, while the user named another one.
                    let remote_cluster = another_cluster(&servers, &known).await.unwrap_or_default();
                    let other = membership.check(&known, &remote_cluster).err();
                    let _ = refusals.send(other.map_or(Error::Refused(error), Error::from)).await;
                    return;
                }
                Err(error) => {
                    if troubles.should_log(&format!("register: {error}")) {
                        tracing::warn!(error = with_advice(&error), "not registered");
                    }
                    Event::RegisterFailed
                }
            };
            let _ = events.send(event);
        });
    }

    /// Labels the node with its container runtime, unless the operator has set that label.
    pub(super) fn label(&mut self, program: Option<RuntimeKind>) {
        if self.options.labels.contains_key(LABEL) {
            return;
        }
        if self.options.labels.len() >= MAX_LABELS {
            tracing::warn!(
                "the node already has the maximum of {MAX_LABELS} labels, so it cannot advertise containers and \
                 gets no jobs with an image"
            );
            return;
        }
        match program {
            Some(program) => self.facts.labels.insert(LABEL.to_owned(), program.as_str().to_owned()),
            None => self.facts.labels.remove(LABEL),
        };
    }

    /// The configured name, if the node is keeping an earlier one for its running jobs.
    fn other_name(&self) -> Option<&str> {
        self.options.name.as_deref().filter(|given| *given != self.facts.name)
    }

    /// A rejection normally ends the agent. But if another node has taken the name that this one kept, the cluster has
    /// given up on the jobs here, so the name is dropped once their processes are gone. Until then, returns `None` and
    /// the agent retries.
    pub(super) fn handle_rejection(&self, error: Error) -> Result<Option<ExitReason>, Error> {
        let is_taken = matches!(&error, Error::Refused(refusal) if refusal.reason() == reason::IDENTITY_CONFLICT.name);
        let Some(other) = self.other_name().filter(|_| is_taken) else { return Err(error) };
        let known = &self.facts.name;
        if self.core.has_processes() {
            if self.troubles.should_log("another machine has the name") {
                tracing::warn!(
                    "another node now has the name {known}: this one is renamed to {other} once its jobs have \
                     ended or their leases have expired"
                );
            }
            return Ok(None);
        }
        self.identity.membership.forget_name()?;
        tracing::warn!("another node now has the name {known}: renaming this one to {other}");
        Ok(Some(ExitReason::Renamed))
    }
}

/// What to do about a replica of the cluster as it was before a restore. `certificate`: the directory that has one, in a
/// secure cluster.
fn older_generation_message(
    leader: &str,
    (theirs, ours): (u32, u32),
    name: &str,
    certificate: Option<&Path>,
) -> String {
    let copy = certificate.map(|dir| format!(" except for a copy of {}", dir.join(enrollment::FILE).display()));
    format!(
        "the replica at {leader} belongs to this cluster as it was before it was restored (generation {theirs}, \
         this node follows {ours}): stop it, and point --server at the restored cluster. If the restore was only \
         a drill, stop the restored cluster instead, and rejoin with --server {leader} --name {name} --dir NEW, \
         where NEW is empty{}",
        copy.unwrap_or_default()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gpu_types_are_labels_that_yield_to_those_of_the_operator() {
        let gpus = ["h100", "h100", "l4"].map(|name| v1::GpuFacts { r#type: name.into(), ..Default::default() });
        let pair = |key: &str, value: &str| (key.to_owned(), value.to_owned());
        let expected = BTreeMap::from([pair("h100", "yes"), pair("l4", "display")]);
        assert_eq!(labels(&[pair("l4", "display")].into(), None, &gpus), expected);
        let full: BTreeMap<String, String> = (1..MAX_LABELS).map(|n| pair(&n.to_string(), "x")).collect();
        assert_eq!(labels(&full, Some("domain"), &gpus), full);
    }

    #[test]
    fn the_older_generation_error_explains_both_remedies() {
        let message = |certificate| older_generation_message("r1:7401", (0, 7), "n1", certificate);
        let open = message(None);
        assert!(open.contains("at the restored cluster") && open.contains("only a drill"), "{open}");
        assert!(open.ends_with("--server r1:7401 --name n1 --dir NEW, where NEW is empty"), "{open}");
        assert!(message(Some(Path::new("/d"))).ends_with("is empty except for a copy of /d/certificate.json"));
    }
}
