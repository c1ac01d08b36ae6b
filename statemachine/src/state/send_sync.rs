//! Explicit `Send` and `Sync` for the state. The compiler would otherwise derive them through all tables for each RPC
//! method, which dominates the time to check `raft-node`. They are verified once here.

use crate::state::State;

// SAFETY: `_fields_are_shared` compiles only while each field is `Send` and `Sync`.
unsafe impl Send for State {}
// SAFETY: the same.
unsafe impl Sync for State {}

macro_rules! all_shared {
    ($state:ident: $($field:ident)*) => {
        let State { $($field),* } = $state;
        $(let _: &(dyn Send + Sync) = &$field;)*
    };
}

fn _fields_are_shared(state: State) {
    all_shared!(state:
        meta jobs bodies tasks leases nodes allocs classes tenants queues priorities rules claims reservations runs
        sessions locks user_keys requests ended buckets names last_use people access removed_machines audit spent
        waits totals gpu_time node_capacity partners guests uploads
        checkpoints services kept_service_names removals gpu_tokens index events event_bytes archived
    );
}
