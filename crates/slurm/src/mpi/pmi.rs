//! A node's PMI-1 and PMI-2 server, for MPICH and its derivatives. Each task inherits a connected socket, `PMI_FD`.

use std::collections::BTreeMap;
use std::io::{self, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Condvar, Mutex, MutexGuard};

use super::World;
use super::messages::{Group, Message};
use super::pmi_wire::{self, Fields, Version};
use super::uplink::Uplink;
use crate::sync::unpoisoned;

const MAX_VALUE_BYTES: usize = 1_024;
/// Of all that a node's tasks put, with an allowance for each entry's overhead.
const MAX_PUT_BYTES: usize = 256 << 20;
const ENTRY_OVERHEAD_BYTES: usize = 64;

pub struct Server {
    world: World,
    node: usize,
    uplink: Arc<Uplink>,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    store: Fields,
    /// What this node has put since the last barrier.
    unpublished: Fields,
    /// By session and key: a task may run several MPI programs in turn.
    node_attributes: BTreeMap<(u32, String), String>,
    put_bytes: usize,
    in_barrier: usize,
    barriers_passed: u64,
}

impl Server {
    pub fn new(world: World, node: usize, uplink: Arc<Uplink>) -> Self {
        let mut state = State::default();
        state.store.extend(process_mapping(&world).map(|mapping| ("PMI_process_mapping".to_owned(), mapping)));
        state.store.insert("universeSize".to_owned(), world.size().to_string());
        Self { world, node, uplink, state: Mutex::new(state), changed: Condvar::new() }
    }

    pub fn variables(&self, rank: u32) -> [(String, String); 3] {
        let (size, name) = (self.world.size().to_string(), self.world.name.clone());
        [("PMI_RANK".into(), rank.to_string()), ("PMI_SIZE".into(), size), ("PMI_JOBID".into(), name)]
    }

    /// Serves one task until it closes its socket.
    pub fn serve(self: &Arc<Self>, rank: u32, mut socket: &UnixStream) -> io::Result<()> {
        let (mut reader, mut session) = (BufReader::new(socket), 0);
        while let Some((version, request)) = pmi_wire::read(&mut reader)? {
            socket.write_all(self.respond(rank, &mut session, version, &request).as_bytes())?;
        }
        Ok(())
    }

    /// The encoded response; empty if the request ends the step.
    fn respond(self: &Arc<Self>, rank: u32, session: &mut u32, version: Version, request: &Fields) -> String {
        let field = |name: &str| request.get(name).map_or("", String::as_str);
        let command = request.get("mcmd").map_or(field("cmd"), String::as_str);
        let (key, size) = (field("key").to_owned(), self.world.size().to_string());
        let reply = |name: &str, fields: &[(&str, &str)]| {
            let mut all = vec![("cmd", name)];
            all.extend(request.get("thrid").map(|thread| ("thrid", thread.as_str())));
            pmi_wire::encode(version, &[&all[..], &[("rc", "0")], fields].concat())
        };
        let reply_v2 = |fields: &[(&str, &str)]| reply(&format!("{command}-response"), fields);
        let done = |name_v1: &str| if version == Version::One { reply(name_v1, &[]) } else { reply_v2(&[]) };
        let found = |value: Option<&String>| match (version, value) {
            (Version::One, Some(value)) => reply("get_result", &[("value", value)]),
            (Version::One, None) => "cmd=get_result rc=-1 msg=key_not_found\n".to_owned(),
            (Version::Two, Some(value)) => reply_v2(&[("found", "TRUE"), ("value", value)]),
            (Version::Two, None) => reply_v2(&[("found", "FALSE")]),
        };
        let state = || unpoisoned(self.state.lock());
        let exceeds_limit = |mut state: MutexGuard<'_, State>| {
            state.put_bytes += field("key").len() + field("value").len() + ENTRY_OVERHEAD_BYTES;
            state.put_bytes > MAX_PUT_BYTES
        };
        match command {
            "put" | "kvs-put" | "info-putnodeattr" if exceeds_limit(state()) => {
                self.uplink
                    .abort(1, format!("task {rank} exceeded the {} MiB of PMI data per node", MAX_PUT_BYTES >> 20));
                String::new()
            }
            "init" => {
                *session += 1;
                self.uplink.initialized(rank);
                let (major, minor) = if field("pmi_version") == "2" { ("2", "0") } else { ("1", "1") };
                reply("response_to_init", &[("pmi_version", major), ("pmi_subversion", minor)])
            }
            "fullinit" => reply_v2(&[
                ("pmi-version", "2"),
                ("pmi-subversion", "0"),
                ("rank", &rank.to_string()),
                ("size", &size),
                ("appnum", "0"),
                ("debugged", "FALSE"),
                ("pmiverbose", "FALSE"),
            ]),
            "get_maxes" => {
                let value_max = MAX_VALUE_BYTES.to_string();
                reply("maxes", &[("kvsname_max", "256"), ("keylen_max", "64"), ("vallen_max", &value_max)])
            }
            "get_appnum" => reply("appnum", &[("appnum", "0")]),
            "get_universe_size" => reply("universe_size", &[("size", &size)]),
            "get_my_kvsname" => reply("my_kvsname", &[("kvsname", &self.world.name)]),
            "job-getid" => reply_v2(&[("jobid", &self.world.name)]),
            "put" | "kvs-put" => {
                state().unpublished.insert(key, field("value").to_owned());
                done("put_result")
            }
            "get" | "kvs-get" | "info-getjobattr" => {
                let state = state();
                found(state.store.get(&key).or(state.unpublished.get(&key)))
            }
            "barrier_in" | "kvs-fence" => {
                self.barrier();
                done("barrier_out")
            }
            "info-putnodeattr" => {
                state().node_attributes.insert((*session, key), field("value").to_owned());
                self.changed.notify_all();
                reply_v2(&[])
            }
            "info-getnodeattr" => {
                let (key, waits) = ((*session, key), field("wait").eq_ignore_ascii_case("true"));
                let is_pending = |state: &mut State| waits && !state.node_attributes.contains_key(&key);
                found(unpoisoned(self.changed.wait_while(state(), is_pending)).node_attributes.get(&key))
            }
            "finalize" => done("finalize_ack"),
            "abort" => {
                self.uplink.abort(field("exitcode").parse().unwrap_or(1), format!("task {rank} called MPI_Abort"));
                String::new()
            }
            _ => {
                self.uplink.abort(1, format!("task {rank} sent the unsupported PMI request {command:?}"));
                String::new()
            }
        }
    }

    /// Waits for all tasks of the step. The last to arrive on a node exchanges its new keys with the other nodes.
    fn barrier(self: &Arc<Self>) {
        let mut state = unpoisoned(self.state.lock());
        let passed = state.barriers_passed;
        state.in_barrier += 1;
        if state.in_barrier == self.world.nodes[self.node].ranks.len() {
            state.in_barrier = 0;
            let keys = serde_json::json!(std::mem::take(&mut state.unpublished)).to_string();
            let server = Arc::clone(self);
            let id = self.uplink.on_response(move |_, all| {
                let mut state = unpoisoned(server.state.lock());
                state
                    .store
                    .extend(serde_json::Deserializer::from_slice(&all).into_iter::<Fields>().flatten().flatten());
                state.barriers_passed += 1;
                server.changed.notify_all();
            });
            self.uplink.send(&Message::Fence { id, group: Group::Pmi }, keys.as_bytes());
        }
        drop(unpoisoned(self.changed.wait_while(state, |state| state.barriers_passed == passed)));
    }
}

/// Which ranks share a node, as blocks of (first node, nodes, ranks on each). `None` if that does not fit in a value;
/// MPICH then compares host names.
fn process_mapping(world: &World) -> Option<String> {
    let nodes: Vec<usize> = (0..world.size()).filter_map(|rank| world.node_of(rank)).collect();
    let mut blocks: Vec<(usize, usize, usize)> = Vec::new();
    for run in nodes.chunk_by(|a, b| a == b) {
        match blocks.last_mut() {
            Some((first, count, each)) if *first + *count == run[0] && *each == run.len() => *count += 1,
            _ => blocks.push((run[0], 1, run.len())),
        }
    }
    let blocks: Vec<String> = blocks.iter().map(|(first, count, each)| format!("({first},{count},{each})")).collect();
    Some(format!("(vector,{})", blocks.join(","))).filter(|mapping| mapping.len() < MAX_VALUE_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pmi_process_mapping_describes_uneven_and_cyclic_layouts() {
        let mapping = |ranks: &[&[u32]]| process_mapping(&World::with_ranks(ranks)).expect("it fits");
        assert_eq!(mapping(&[&[0, 1], &[2, 3], &[4]]), "(vector,(0,2,2),(2,1,1))");
        assert_eq!(mapping(&[&[0, 2], &[1, 3]]), "(vector,(0,2,1),(0,2,1))");
    }
}
