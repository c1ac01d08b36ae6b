//! The causes of failure that are recognised by their messages.

pub(super) struct Cause {
    pub code: &'static str,
    pub advice: &'static str,
    /// It usually results from a failure in another process.
    pub is_secondary: bool,
    /// A line matches a pattern if it contains all of its parts.
    patterns: &'static [&'static [&'static str]],
}

pub(super) const HOST_OUT_OF_MEMORY: Cause = Cause {
    code: "HOST_OUT_OF_MEMORY",
    advice: "request more memory with --mem, or use fewer data loader workers",
    is_secondary: false,
    patterns: &[&["MemoryError"], &["std::bad_alloc"], &["Cannot allocate memory"], &["DefaultCPUAllocator", "memory"]],
};

pub(super) const PEER_LOST: Cause = Cause {
    code: "PEER_LOST",
    advice: "no rank reported an error of its own: check the network between the nodes",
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
    ],
};

/// The first match counts.
const CAUSES: &[Cause] = &[
    Cause {
        code: "CUDA_OUT_OF_MEMORY",
        advice: "reduce the batch size, or request larger GPUs with --min-gpu-mem",
        is_secondary: false,
        patterns: &[
            &["CUDA", "out of memory"],
            &["Cuda failure", "out of memory"],
            &["HIP", "out of memory"],
            &["CUBLAS_STATUS_ALLOC_FAILED"],
            &["RESOURCE_EXHAUSTED: Out of memory"],
        ],
    },
    HOST_OUT_OF_MEMORY,
    Cause {
        code: "NCCL_TIMEOUT",
        advice: "check that all ranks run the same collectives; NCCL_DEBUG=INFO logs network errors",
        is_secondary: true,
        patterns: &[&["collective operation timeout"], &["WorkNCCL", "timing out"]],
    },
    Cause {
        code: "COLLECTIVE_TIMEOUT",
        advice: "check that all ranks start, and that they run the same collectives",
        is_secondary: true,
        patterns: &[&["Timed out waiting", "operation to complete"], &["DistStoreError"], &["RendezvousTimeoutError"]],
    },
    Cause {
        code: "MISSING_MODULE",
        advice: "install the module, or activate the right environment before you submit",
        is_secondary: false,
        patterns: &[&["No module named"]],
    },
    Cause {
        code: "DISK_FULL",
        advice: "free disk space, or write to another file system",
        is_secondary: false,
        patterns: &[&["No space left on device"], &["Disk quota exceeded"]],
    },
    PEER_LOST,
];

pub(super) fn recognize(line: &str) -> Option<&'static Cause> {
    CAUSES.iter().find(|cause| cause.patterns.iter().any(|parts| parts.iter().all(|part| line.contains(part))))
}
