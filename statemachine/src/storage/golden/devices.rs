//! Samples with devices of nodes, with licenses, and with partitions.

use super::commands::partition;
use super::*;

fn some() -> Devices {
    [("fpga".to_owned(), 0b101), ("tpu".to_owned(), 1 << 63)].into_iter().collect()
}

fn linked() -> DeviceLinks {
    [("fpga".to_owned(), 0b101)].into_iter().collect()
}

pub(super) fn records(golden: &mut Golden) {
    let mut asks = job();
    asks.spec.shape.node_selector.get_or_insert_default().devices = [("fpga".to_owned(), 2)].into();
    asks.spec.terms.get_or_insert_default().licenses = [("solver".to_owned(), 300)].into();
    golden.record("job.devices", &versioned(asks));
    let mut holds = lease(LeasePhase::Running);
    holds.parts[1].devices = some();
    golden.record("lease.devices", &versioned(holds));
    let has = Node { devices: some(), ..node(NodeAdmin::Ready, KillStrength::Weak) };
    golden.record("node.devices", &versioned(has));
    let has = Node { devices: some(), linked: linked(), ..node(NodeAdmin::Ready, KillStrength::Weak) };
    golden.record("node.linked", &versioned(has));
    let mut free = alloc();
    free.devices_free = some();
    free.orphans[0].devices = some();
    golden.record("alloc.devices", &free);
    let part = PlacementPart {
        node: NodeId(1),
        epoch: 2,
        gpu_order: Vec::new(),
        cores_by_numa: vec![4],
        mem_mib: 5,
        devices: some(),
        share: None,
    };
    let claim = Claim { parts: vec![part], victims: vec![Token(9)], amounts: Amounts::default(), until_ms: 7 };
    golden.record("claim.devices", &claim);
    let licenses = [("solver".to_owned(), License { count: 300, held: 1 })].into();
    golden.record("meta.licenses", &Meta { level: 2, licenses, ..meta() });
    let partitions = [("gpu".to_owned(), partition())].into();
    golden.record("meta.partitions", &Meta { level: 2, partitions, ..meta() });
}

/// A plan and a registration.
pub(super) fn sample_commands() -> Vec<Cmd> {
    let with_devices = commands().into_iter().filter_map(|mut body| {
        match &mut body {
            Command::Plan(plan) => plan.places[0].parts[0].devices = some(),
            Command::RegisterNode(register) => {
                register.devices = some();
                register.running[0].devices = some();
            }
            _ => return None,
        }
        Some(Cmd { request: None, actor: "agent n".into(), body })
    });
    with_devices.collect()
}

/// A registration with linked devices.
pub(super) fn linked_registration() -> Vec<Cmd> {
    let with_links = sample_commands().into_iter().filter_map(|mut cmd| {
        let Command::RegisterNode(register) = &mut cmd.body else { return None };
        register.linked = linked();
        Some(cmd)
    });
    with_links.collect()
}
