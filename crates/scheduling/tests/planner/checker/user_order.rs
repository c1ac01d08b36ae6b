//! Within a tenant, the next job to start is one of a user who holds the fewest GPUs, whatever the size of their jobs.

use proptest::prelude::*;
use proptest::sample::select;

use crate::site::{Site, gpus, hgx, on_nodes};

const HOUR_MS: u64 = 3_600_000;
const USERS: [&str; 4] = ["ann", "bob", "cem", "dan"];

/// The manual's rule: fewer than 8 GPUs count as none, if they are also less than an eighth of the tenant's.
fn counted(held: u32, of_tenant: u32) -> u32 {
    if held < 8 && held < of_tenant / 8 { 0 } else { held }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn the_user_who_holds_the_fewest_gpus_goes_first(
        running in prop::collection::vec((0..USERS.len(), select(&[(1, 1), (1, 2), (1, 4), (1, 8), (2, 8)][..])), 0..12),
        waiting in prop::collection::vec((0..USERS.len(), 1..50u64, any::<bool>()), 2..6),
    ) {
        let mut site = Site::default();
        for nth in 0..24 {
            site.join(&format!("n{nth:02}"), hgx("h100"));
        }
        let mut held = [0; USERS.len()];
        for (user, (nodes, per_node)) in &running {
            site.submit_by(USERS[*user], on_nodes(*nodes).gpus(*per_node), 0, 100 * HOUR_MS);
            held[*user] += u32::from(nodes * per_node);
        }
        prop_assert_eq!(site.start().len(), running.len());
        let mut jobs = Vec::new();
        for (user, limit_h, is_array) in &waiting {
            let job = if *is_array {
                site.submit_array_by(USERS[*user], "", gpus(1), 3, limit_h * HOUR_MS)
            } else {
                site.submit_by(USERS[*user], gpus(1), 0, limit_h * HOUR_MS)
            };
            jobs.push((job, counted(held[*user], held.iter().sum())));
            site.wait_ms(HOUR_MS);
        }
        let first = site.plan().places[0].task.job;
        let of_first = jobs.iter().find(|(job, _)| *job == first).map(|(_, gpus)| *gpus);
        prop_assert_eq!(of_first, jobs.iter().map(|(_, gpus)| *gpus).min(), "users hold {:?}", held);
    }
}
