//! Builds the NVML stand-in for a recording in $ARES_TEST_DATA/gpu-recordings. Needs tar, xz and a C compiler.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use gpu_agent::discovery::GpuBackend;
use gpu_agent::discovery::nvml::NvmlBackend;

/// A directory with the recorded values, the stand-in libraries, and the node's /sys and /proc.
pub struct Recording(tempfile::TempDir);

/// A file of the archive.
pub fn recorded(name: &str) -> String {
    let data = std::env::var_os("ARES_TEST_DATA").expect("ARES_TEST_DATA names the test data");
    let archive = Path::new(&data).join("gpu-recordings/recordings.tar.xz");
    let tar = Command::new("tar").arg("-xOf").arg(archive).args(["--no-anchored", name]).output().expect("tar");
    assert!(tar.status.success(), "{tar:?}");
    String::from_utf8(tar.stdout).expect("text")
}

impl Recording {
    pub fn open(name: &str) -> Self {
        let node = Self(tempfile::tempdir().expect("a directory"));
        node.lay_out(&recorded(&format!("{name}.xml")));
        node.set("proc/meminfo", "MemTotal: 125829120 kB");
        node.set("sys/devices/system/cpu/online", "0-7");
        node.compile("libnvidia-ml", &format!("-DROOT={:?}", node.root()));
        node
    }

    /// Writes a file for each leaf element. Repeated elements are numbered.
    fn lay_out(&self, xml: &str) {
        let (_, body) = xml.split_once("<nvidia_smi_log>").expect("the output of nvidia-smi -q -x");
        let mut path = PathBuf::new();
        for (tag, text) in body.split('<').filter_map(|piece| piece.split_once('>')) {
            match tag.split(' ').next().unwrap_or_default() {
                _ if tag.ends_with('/') || tag.starts_with('!') => {}
                _ if tag.starts_with('/') => _ = path.pop(),
                name @ ("gpu" | "mig_device" | "process_info") => {
                    let mut numbered = (0..256).map(|index| path.join(format!("{name}{index}")));
                    path = numbered.find(|path| !self.root().join(path).exists()).expect("a free number");
                }
                name => {
                    path.push(name);
                    if !text.trim().is_empty() && !path.to_string_lossy().contains("clock") {
                        self.set(&path, text.trim());
                    }
                }
            }
        }
    }

    pub fn compile(&self, library: &str, define: &str) {
        let source = format!("{}/../gpu-agent/tests/fixtures/{library}.c", env!("CARGO_MANIFEST_DIR"));
        let output = self.root().join(format!("{library}.so.1"));
        let cc = Command::new("cc").args(["-shared", "-fPIC", define, &source, "-o"]).arg(output).status();
        assert!(cc.expect("cc").success());
    }

    pub fn root(&self) -> &Path {
        self.0.path()
    }

    /// Replaces a file atomically.
    pub fn set(&self, name: impl AsRef<Path>, value: &str) {
        let (path, staged) = (self.root().join(name), self.root().join("staged"));
        fs::create_dir_all(path.parent().expect("a parent")).expect("created");
        fs::write(&staged, value).expect("written");
        fs::rename(staged, path).expect("renamed");
    }

    pub fn backend(&self) -> NvmlBackend {
        let backend = NvmlBackend::with_library(self.root(), self.root().join("libnvidia-ml.so.1").as_os_str());
        backend.inventory().expect("an inventory");
        backend
    }
}
