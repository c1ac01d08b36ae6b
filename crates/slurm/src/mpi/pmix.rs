//! A node's PMIx server, for Open MPI. The system's OpenPMIx serves the local tasks, and calls back for whatever
//! involves other nodes.

use std::ffi::{CStr, c_char, c_int};
use std::io;
use std::path::Path;
use std::ptr::{null, null_mut};
use std::sync::{Arc, OnceLock};

use super::messages::{Group, Message};
pub use super::pmix_ffi::LIBRARY_VARIABLE;
use super::pmix_ffi::{
    Api, Context, ERR_NOT_SUPPORTED, Info, Module, OPERATION_SUCCEEDED, OnData, OnDone, Proc, RANK_WILDCARD, SUCCESS,
    Status,
};
use super::uplink::Uplink;
use super::{Node, World, foreign_connections};

/// Settings for the server and its clients. A container may have another version of the library, which cannot read
/// the server's shared memory, and it has no access to MUNGE.
pub const SETTINGS: [(&str, &str); 2] = [("PMIX_MCA_gds", "hash"), ("PMIX_MCA_psec", "native")];

/// The library has one server per process, and its callbacks carry no pointer to it.
static SERVER: OnceLock<Server> = OnceLock::new();
static MODULE: Module = Module { connected, finalized, abort, fence, direct_modex, unsupported: [0; 64] };

pub struct Server {
    api: Api,
    namespace: String,
    uplink: Arc<Uplink>,
}

impl Server {
    /// `dir`: a private directory for the session files of the library and of MPI. `uid`, `gid`: as the tasks see them.
    pub fn start(
        world: &World,
        node: usize,
        dir: &Path,
        (uid, gid): (u32, u32),
        uplink: Arc<Uplink>,
    ) -> io::Result<&'static Self> {
        let api = Api::load().map_err(io::Error::other)?;
        let server = SERVER.get_or_init(|| Self { api, namespace: world.name.clone(), uplink });
        let (api, dir, Node { name, ranks }) = (&server.api, dir.to_string_lossy(), &world.nodes[node]);
        let mut options = [
            Info::string("pmix.srvr.tmpdir", &dir),
            Info::string("pmix.sys.tmpdir", &dir),
            Info::string("pmix.hname", name),
            Info::uint32("pmix.nodeid", node as u32),
        ];
        let (job, namespace) = (job_info(world, node, &dir).leak(), server.proc(RANK_WILDCARD).namespace);
        let tasks = ranks.len() as c_int;
        // SAFETY: the calls block, and every pointer is valid for the given length until they return.
        unsafe {
            check("init", (api.init)(&MODULE, options.as_mut_ptr(), options.len()))?;
            let status =
                (api.register_nspace)(namespace.as_ptr(), tasks, job.as_mut_ptr(), job.len(), None, null_mut());
            check("register_nspace", status)?;
            for rank in ranks {
                let status = (api.register_client)(&server.proc(*rank), uid, gid, null_mut(), None, null_mut());
                check("register_client", status)?;
            }
        }
        foreign_connections::close_periodically();
        Ok(server)
    }

    fn proc(&self, rank: u32) -> Proc {
        Proc::new(&self.namespace, rank)
    }

    /// The variables by which a task finds this server.
    pub fn variables(&self, rank: u32) -> io::Result<Vec<(String, String)>> {
        let mut variables = SETTINGS.map(|(name, value)| (name.to_owned(), value.to_owned())).to_vec();
        let mut next = null();
        // SAFETY: the library stores a null-terminated array of C strings, which is never freed.
        unsafe {
            check("setup_fork", (self.api.setup_fork)(&self.proc(rank), &mut next))?;
            while !next.is_null() && !(*next).is_null() {
                let entry = CStr::from_ptr(*next).to_string_lossy();
                variables.extend(entry.split_once('=').map(|(name, value)| (name.to_owned(), value.to_owned())));
                next = next.add(1);
            }
        }
        Ok(variables)
    }

    /// Responds to another node's request for the data of a local task, once the task has committed it.
    pub fn look_up(&self, id: u32, rank: u32) {
        // SAFETY: the library copies the process name, and only hands the context back.
        let status = unsafe { (self.api.dmodex_request)(&self.proc(rank), looked_up, id as usize as Context) };
        if status != SUCCESS {
            self.uplink.send(&Message::Response { id, status }, &[]);
        }
    }
}

fn check(call: &str, status: Status) -> io::Result<()> {
    match status {
        SUCCESS | OPERATION_SUCCEEDED => Ok(()),
        _ => Err(io::Error::other(format!("PMIx_server_{call} failed with status {status}"))),
    }
}

/// What the PMIx standard requires a host to provide about a job and its processes.
fn job_info(world: &World, node: usize, dir: &str) -> Vec<Info> {
    let ranks = |node: &Node| node.ranks.iter().map(u32::to_string).collect::<Vec<_>>().join(",");
    let names: Vec<&str> = world.nodes.iter().map(|node| node.name.as_str()).collect();
    let local = &world.nodes[node];
    let mut info = vec![
        Info::string("pmix.jobid", &world.name),
        Info::string("pmix.tmpdir", dir),
        Info::string("pmix.nsdir", &format!("{dir}/session")),
        Info::uint32("pmix.job.napps", 1),
    ];
    info.extend(["pmix.univ.size", "pmix.job.size", "pmix.max.size"].map(|key| Info::uint32(key, world.size())));
    info.extend(["pmix.local.size", "pmix.node.size"].map(|key| Info::uint32(key, local.ranks.len() as u32)));
    info.extend([
        Info::string("pmix.nmap", &names.join(",")),
        Info::string("pmix.pmap", &world.nodes.iter().map(ranks).collect::<Vec<_>>().join(";")),
        Info::string("pmix.lpeers", &ranks(local)),
    ]);
    info.extend(local.ranks.first().map(|leader| Info::rank("pmix.lldr", *leader)));
    for (node, node_id) in world.nodes.iter().zip(0..) {
        for (rank, local_rank) in node.ranks.iter().zip(0..) {
            let mut process = Vec::from(["pmix.rank", "pmix.grank", "pmix.apprank"].map(|key| Info::rank(key, *rank)));
            process.extend([
                Info::uint32("pmix.appnum", 0),
                Info::uint16("pmix.lrank", local_rank),
                Info::uint16("pmix.nrank", local_rank),
                Info::uint32("pmix.nodeid", node_id),
                Info::string("pmix.hname", &node.name),
            ]);
            info.push(Info::array("pmix.pdata", process));
        }
    }
    info
}

/// Runs before the library reads a new client's first request.
extern "C" fn connected(client: &Proc, _: Context, _: OnDone, _: Context) -> Status {
    foreign_connections::close();
    SERVER.wait().uplink.initialized(client.rank);
    OPERATION_SUCCEEDED
}

extern "C" fn finalized(_: &Proc, _: Context, _: OnDone, _: Context) -> Status {
    OPERATION_SUCCEEDED
}

/// The call is never completed: the client waits until it is killed with the step.
extern "C" fn abort(
    client: &Proc,
    _: Context,
    code: c_int,
    _: *const c_char,
    _: *const Proc,
    _: usize,
    _: OnDone,
    _: Context,
) -> Status {
    SERVER.wait().uplink.abort(code, format!("task {} called MPI_Abort", client.rank));
    SUCCESS
}

unsafe extern "C" fn fence(
    procs: *const Proc,
    count: usize,
    _: *const Info,
    _: usize,
    data: *const u8,
    size: usize,
    on_data: OnData,
    context: Context,
) -> Status {
    // SAFETY: the library passes arrays of these lengths, and a callback with its context.
    let (procs, data, id) = unsafe { (slice(procs, count), slice(data, size), complete_later(on_data, context)) };
    let group = match procs.iter().any(|proc| proc.rank == RANK_WILDCARD) {
        true => Group::Pmix,
        false => Group::Ranks(procs.iter().map(|proc| proc.rank).collect()),
    };
    SERVER.wait().uplink.send(&Message::Fence { id, group }, data);
    SUCCESS
}

unsafe extern "C" fn direct_modex(proc: &Proc, _: *const Info, _: usize, on_data: OnData, context: Context) -> Status {
    let server = SERVER.wait();
    if !proc.namespace.starts_with(server.namespace.as_bytes()) {
        return ERR_NOT_SUPPORTED;
    }
    // SAFETY: the library passes a callback with its context.
    let id = unsafe { complete_later(on_data, context) };
    server.uplink.send(&Message::Lookup { id, rank: proc.rank }, &[]);
    SUCCESS
}

unsafe extern "C" fn looked_up(status: Status, data: *const u8, size: usize, id: Context) {
    // SAFETY: the library passes an array of this length.
    let data = unsafe { slice(data, size) };
    SERVER.wait().uplink.send(&Message::Response { id: id as usize as u32, status }, data);
}

/// Returns the ID for a request whose response goes to `on_data`, which must be callable once, from any thread.
unsafe fn complete_later(on_data: OnData, context: Context) -> u32 {
    unsafe extern "C" fn release(data: Context) {
        // SAFETY: it is the box from below, and the library releases it once.
        drop(unsafe { Box::from_raw(data.cast::<Vec<u8>>()) });
    }
    let context = context as usize;
    SERVER.wait().uplink.on_response(move |status, data| {
        let (start, size) = (if data.is_empty() { null() } else { data.as_ptr() }, data.len());
        // SAFETY: the data lives until the library calls `release`.
        unsafe { on_data(status, start, size, context as Context, release, Box::into_raw(Box::new(data)).cast()) }
    })
}

/// A C array, which may be null if it is empty.
unsafe fn slice<'a, T>(start: *const T, length: usize) -> &'a [T] {
    // SAFETY: the caller guarantees the length and the lifetime.
    if start.is_null() { &[] } else { unsafe { std::slice::from_raw_parts(start, length) } }
}
