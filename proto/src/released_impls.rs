//! `Eq` and `Hash` for messages that had them in a release. prost stops deriving both when a message gains a map or a
//! repeated message.

use std::hash::{Hash, Hasher};

use crate::v1;

/// Hashes only the listed fields, which suffices for equal messages to have equal hashes.
macro_rules! impl_eq_and_hash {
    ($($message:ident: $($field:ident),+;)+) => {$(
        impl Eq for v1::$message {}

        impl Hash for v1::$message {
            fn hash<H: Hasher>(&self, state: &mut H) {
                $(self.$field.hash(state);)+
            }
        }
    )+};
}

impl_eq_and_hash! {
    AgentMessage: node_id, epoch, heartbeat;
    DesiredLease: token, first_rank;
    Gpu: uuid;
    Holder: job_id, node;
    KeptStarts: planned;
    ListJobsRequest: ended, limit, page;
    ListUnheardReply: node_ids;
    LocateInputReply: shards;
    LogChunk: offset, data;
    MachineGlance: id;
    PlacedPart: node_id, first_rank, gpu_uuids;
    RunningPart: token;
    SetPartitionReply: exceeding;
    SetPolicyReply: exceeding;
    SetTenantReply: exceeding;
    SubmitJobReply: job_id;
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn a_hash_set_keeps_messages_that_differ_only_in_unhashed_fields() {
        let gpus = [1, 2, 1].map(|slot| v1::Gpu { slot, ..Default::default() });
        assert_eq!(HashSet::from(gpus).len(), 2);
    }
}
