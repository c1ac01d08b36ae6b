//! Generates the messages and services with a pure-Rust compiler, so that a build needs no protoc, and `Rpc`, the enum
//! of all calls.

use std::error::Error;
use std::fmt::Write;
use std::path::Path;

use protox::prost::Message;

const FILES: &[&str] = &[
    "common",
    "jobs",
    "keyspace",
    "locks",
    "metrics",
    "overview",
    "cluster",
    "agents",
    "agentlogs",
    "steps",
    "peer",
    "rules",
    "tenants",
    "reservations",
    "reports",
    "audit",
    "invitations",
    "people",
    "clusters",
    "loans",
    "uploads",
    "checkpoints",
    "trees",
    "services",
];
/// The part of etcd's protocol that replicas speak, with the names and numbers that its clients use.
const ETCD: [&str; 2] = ["etcd/kv.proto", "etcd/rpc.proto"];

fn main() -> Result<(), Box<dyn Error>> {
    let root = std::env::var("CARGO_MANIFEST_DIR")?;
    let root = Path::new(&root);
    let own = FILES.iter().map(|name| root.join("ares/v1").join(format!("{name}.proto")));
    let files: Vec<_> = own.chain(ETCD.iter().map(|name| root.join(name))).collect();
    for file in &files {
        println!("cargo:rerun-if-changed={}", file.display());
    }
    let descriptors = protox::compile(&files, [root])?;
    let (mut rpcs, mut methods) = (Vec::new(), String::new());
    for file in &descriptors.file {
        for service in &file.service {
            let path = |name: &str| format!("/{}.{}/{name}", file.package(), service.name());
            // etcd has a service Cluster, too.
            let of = if file.package() == "etcdserverpb" { "Etcd" } else { "" };
            let named = |name: &str| (format!("{of}{}{name}", service.name()), path(name));
            rpcs.extend(service.method.iter().map(|method| named(method.name())));
            for method in service.method.iter().filter(|_| file.package() == "ares.v1") {
                let (name, _) = named(method.name());
                let request = rust_type(method.input_type(), method.client_streaming());
                let response = rust_type(method.output_type(), method.server_streaming());
                let value = format!("Method {{ rpc: Rpc::{name}, types: PhantomData }}");
                writeln!(methods, "pub const {name}: Method<{request}, {response}> = {value};")?;
            }
        }
    }
    let out = std::env::var("OUT_DIR")?;
    std::fs::write(Path::new(&out).join("rpcs.rs"), list(&rpcs)?)?;
    std::fs::write(Path::new(&out).join("methods.rs"), methods)?;
    let mut stripped = descriptors.clone();
    stripped.file.iter_mut().for_each(|file| file.source_code_info = None);
    std::fs::write(Path::new(&out).join("descriptors.bin"), stripped.encode_to_vec())?;
    let generated = tonic_prost_build::configure().bytes(".ares.v1").bytes(".etcdserverpb").bytes(".mvccpb");
    // A call moves its request dozens of times, and a job has over a kilobyte.
    let generated = generated.boxed(".ares.v1.SubmitJobRequest.job").boxed(".ares.v1.ResubmitJobRequest.job");
    let generated = generated.boxed(".ares.v1.UpdateJobRequest.options");
    generated.codec_path("crate::codec::Codec").compile_fds(descriptors)?;
    for package in ["ares.v1", "etcdserverpb"] {
        let path = Path::new(&out).join(format!("{package}.rs"));
        std::fs::write(&path, erase_unary_handlers(&std::fs::read_to_string(&path)?)?)?;
    }
    Ok(())
}

/// Makes the generated servers use `codec::erased`, since tonic's generator has no hook for it.
fn erase_unary_handlers(mut rest: &str) -> Result<String, &'static str> {
    const UNEXPECTED: &str = "tonic's generated servers have changed: update erase_unary_handlers";
    let mut code = String::new();
    while let Some((before, after)) = rest.split_once("grpc.unary(method, req)") {
        let (head, setup) = before.rsplit_once("crate::codec::Codec::default()").ok_or(UNEXPECTED)?;
        code.extend([head, "crate::codec::erased::Codec", setup]);
        code.push_str("grpc.unary(crate::codec::erased::Handler::new(method), req)");
        rest = after;
    }
    if code.is_empty() { Err(UNEXPECTED) } else { Ok(code + rest) }
}

fn rust_type(message: &str, is_stream: bool) -> String {
    let path = message.replace(".ares.v1.", "crate::v1::");
    if is_stream { format!("tonic::Streaming<{path}>") } else { path }
}

/// An enum of all calls, by name and path.
fn list(rpcs: &[(String, String)]) -> Result<String, std::fmt::Error> {
    let (mut variants, mut paths, mut found) = (String::new(), String::new(), String::new());
    for (name, path) in rpcs {
        write!(variants, "{name}, ")?;
        write!(paths, "Rpc::{name} => {path:?}, ")?;
        write!(found, "{path:?} => Some(Rpc::{name}), ")?;
    }
    let all: String = rpcs.iter().map(|(name, _)| format!("Rpc::{name}, ")).collect();
    Ok(format!(
        "/// A call: its service's name, then its own.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Rpc {{ {variants} }}
        impl Rpc {{
            pub const ALL: &[Rpc] = &[{all}];
            /// Where requests ask for it.
            pub fn path(self) -> &'static str {{ match self {{ {paths} }} }}
            pub fn at(path: &str) -> Option<Rpc> {{ match path {{ {found} _ => None }} }}
        }}"
    ))
}
