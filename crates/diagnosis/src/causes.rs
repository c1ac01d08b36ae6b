//! The causes of failure that are recognised by their messages.

#[derive(PartialEq, Eq)]
pub struct Cause {
    pub code: &'static str,
    pub advice: &'static str,
    /// It usually results from a failure in another process.
    pub is_secondary: bool,
    /// A line matches a pattern if it contains all of its parts. `^` anchors a part at the start.
    patterns: &'static [&'static [&'static str]],
}

pub(crate) const HOST_OUT_OF_MEMORY: Cause = Cause {
    code: "HOST_OUT_OF_MEMORY",
    advice: "request more memory with --mem, or use fewer data loader workers",
    is_secondary: false,
    patterns: &[
        &["^MemoryError"],
        &["ArrayMemoryError"],
        &["std::bad_alloc"],
        &["[Errno 12] Cannot allocate memory"],
        &["node running low on memory"],
        &["RayOutOfMemoryError"],
        &["DefaultCPUAllocator", "memory"],
    ],
};

pub const PEER_LOST: Cause = Cause {
    code: "PEER_LOST",
    advice: "no rank reported an error of its own: check the network and the firewalls between the nodes",
    is_secondary: true,
    patterns: &[
        &["Connection closed by peer"],
        &["gloo", "Connection re"],
        &["gloo", "Broken pipe"],
        &["gloo", "Socket", "closed"],
        &["ncclRemoteError"],
        &["remote process exited"],
        &["NCCL communicator was aborted"],
        &["DistNetworkError", "Connection"],
        &["DistNetworkError", "Broken pipe"],
        &["RendezvousConnectionError"],
        &["RendezvousClosedError"],
        // The ring of examples/digits.
        &["PeerError: lost rank"],
    ],
};

pub const MISSING_MODULE: Cause = Cause {
    code: "MISSING_MODULE",
    advice: "install the module on the nodes, or activate an environment that has it before you submit",
    is_secondary: false,
    patterns: &[&["No module named"]],
};

const SHARED_MEMORY_FULL: Cause = Cause {
    code: "SHARED_MEMORY_FULL",
    advice: "use fewer data loader workers or smaller batches, or have /dev/shm enlarged",
    is_secondary: false,
    patterns: &[
        &["</torch_", NO_SPACE],
        &["/dev/shm", NO_SPACE],
        &["shared memory", NO_SPACE],
        &["out of shared memory"],
        &["insufficient shared memory"],
    ],
};

const DISK_FULL: Cause = Cause {
    code: "DISK_FULL",
    advice: "free disk space, or write to another file system",
    is_secondary: false,
    patterns: &[&[NO_SPACE], &["Disk quota exceeded"]],
};

const NO_SPACE: &str = "No space left on device";
/// These calls report ENOSPC for resources other than a disk.
const NOT_ON_DISK: [&str; 4] = ["inotify", "posix_fallocate", "SemLock", "shm"];

/// The first match counts.
const CAUSES: &[Cause] = &[
    SHARED_MEMORY_FULL,
    Cause {
        code: "CUDA_OUT_OF_MEMORY",
        advice: "reduce the batch size, or request larger GPUs with --min-gpu-mem",
        is_secondary: false,
        patterns: &[
            &["CUDA", "out of memory"],
            &["Cuda failure", "out of memory"],
            &["HIP", "out of memory"],
            &["CUBLAS_STATUS_ALLOC_FAILED"],
            &["RESOURCE_EXHAUSTED", "Out of memory while trying to allocate"],
            &["RESOURCE_EXHAUSTED: Failed to allocate request", "on device"],
        ],
    },
    HOST_OUT_OF_MEMORY,
    Cause {
        code: "NVLINK_FABRIC",
        advice: "the node's fabric manager may have stopped or restarted: an operator must start it and reset all GPUs, \
                 or reboot. Until then, submit with --env NCCL_NVLS_ENABLE=0",
        is_secondary: false,
        patterns: &[&["Failed to bind NVLink SHARP"], &["transport/nvls.cc", "Cuda failure"]],
    },
    // These three are not secondary: the peer that could not be reached has done nothing wrong.
    Cause {
        code: "PEER_UNREACHABLE",
        advice: "a firewall may be in the way: nodes must accept all TCP ports from each other, which sudo ares doctor \
                 checks",
        is_secondary: false,
        patterns: &[
            &["gloo", "No route to host"],
            &["gloo", "connect", "Connection timed out"],
            &["gloo", "Connect timeout"],
            &["socket", "onnect", "No route to host"],
            &["socket", "onnect", "Connection timed out", "NCCL"],
        ],
    },
    Cause {
        code: "PEER_ON_LOOPBACK",
        advice: "a node's name resolves to loopback in its /etc/hosts: set GLOO_SOCKET_IFNAME to its network interface",
        is_secondary: false,
        patterns: &[&["gloo", "Connection refused", "[127.0.1.1]"]],
    },
    Cause {
        code: "PEER_ON_OTHER_NETWORK",
        advice: "gloo uses an interface that does not lead to the other nodes: set GLOO_SOCKET_IFNAME to one that does",
        is_secondary: false,
        patterns: &[&["gloo", "Network is unreachable"]],
    },
    Cause {
        code: "NCCL_TIMEOUT",
        advice: "check that all ranks run the same collectives; NCCL_DEBUG=INFO logs network errors",
        is_secondary: true,
        patterns: &[&["collective operation timeout"], &["WorkNCCL", "timing out"]],
    },
    Cause {
        code: "COLLECTIVE_TIMEOUT",
        advice: "check that all ranks start, that they run the same collectives, and that no firewall separates them",
        is_secondary: true,
        patterns: &[
            &["Timed out waiting", "operation to complete"],
            &["DistStoreError", "Timed out"],
            &["DistStoreError", "Timeout"],
            &["DistStoreError", "timeout"],
            &["RendezvousTimeoutError"],
        ],
    },
    MISSING_MODULE,
    Cause {
        code: "GPU_UUID_REJECTED",
        advice: "the program needs numbers in CUDA_VISIBLE_DEVICES: submit it with --gpu-ids index",
        is_secondary: false,
        patterns: &[&["invalid literal for int()", "'GPU-"]],
    },
    Cause {
        code: "RANK_VARIABLES_UNSET",
        advice: "a job with a single rank has no RANK: submit it with --rank-variables on, or add --ranks-per-node",
        is_secondary: false,
        patterns: &[
            &["environment variable RANK expected"],
            &["environment variable WORLD_SIZE expected"],
            &["KeyError: 'RANK'"],
            &["KeyError: 'LOCAL_RANK'"],
            &["KeyError: 'WORLD_SIZE'"],
        ],
    },
    DISK_FULL,
    Cause {
        code: "WRITE_FAILED",
        advice: "torch.save could not write its file: check for a full disk or an exceeded quota",
        is_secondary: false,
        patterns: &[&["PytorchStreamWriter failed writing"], &["inline_container.cc", "unexpected pos"]],
    },
    PEER_LOST,
];

pub(crate) fn recognize(line: &str) -> Option<&'static Cause> {
    recognize_raised(line, "")
}

/// `statement` is the source line that raised the error.
pub(crate) fn recognize_raised(line: &str, statement: &str) -> Option<&'static Cause> {
    let has = |part: &&str| part.strip_prefix('^').map_or_else(|| line.contains(part), |start| line.starts_with(start));
    let cause = CAUSES.iter().find(|cause| cause.patterns.iter().any(|parts| parts.iter().all(has)))?;
    let is_doubtful =
        *cause == DISK_FULL && NOT_ON_DISK.iter().any(|call| line.contains(call) || statement.contains(call));
    (!is_doubtful).then_some(cause)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_of_nvlink_multicast_points_to_the_fabric() {
        for (line, code) in [
            ("Failed to bind NVLink SHARP (NVLS) Multicast memory of size 2097152 : CUDA error 401", "NVLINK_FABRIC"),
            ("transport/nvls.cc:244 NCCL WARN Cuda failure 1 'invalid argument'", "NVLINK_FABRIC"),
            ("transport/nvls.cc:244 NCCL WARN Cuda failure 2 'out of memory'", "CUDA_OUT_OF_MEMORY"),
        ] {
            assert_eq!(recognize(line).map(|cause| cause.code), Some(code), "{line}");
        }
    }

    #[test]
    fn a_connection_that_was_never_made_differs_from_one_that_was_lost() {
        let gloo = "RuntimeError: Gloo connectFullMesh failed with [third_party/gloo/gloo/transport/tcp/pair.cc:152]";
        for (error, code) in [
            ("timed out connecting: SO_ERROR: No route to host, remote=[10.0.0.1]:17283$0", "PEER_UNREACHABLE"),
            ("Connect timeout [none]", "PEER_UNREACHABLE"),
            ("connect: Network is unreachable, remote=[fe80::1]:4321", "PEER_ON_OTHER_NETWORK"),
            ("timed out connecting: SO_ERROR: Connection refused, remote=[127.0.1.1]:4321$0", "PEER_ON_LOOPBACK"),
            ("timed out connecting: SO_ERROR: Connection refused, remote=[10.0.0.1]:4321$0", "PEER_LOST"),
        ] {
            assert_eq!(recognize(&format!("{gloo} {error}")).map(|cause| cause.code), Some(code), "{error}");
        }
    }
}
