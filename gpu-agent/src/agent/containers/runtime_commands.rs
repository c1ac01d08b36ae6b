//! One interface to podman, docker and apptainer. A runtime only has to pull images and run the pause process in a
//! container.

use std::fs;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use nix::unistd::{getegid, geteuid, setsid};
use proto::v1::ImagePin;

use super::pause;
use super::subprocess::{anonymous_file, clean_command, kill_group, read, run};
use crate::agent::node::hardware::Vendor;
use crate::ipc::record::Pid;

/// Timeouts for a runtime command, a container start (which may unpack the image), and a pull.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(60);
const START_TIMEOUT: Duration = Duration::from_secs(1_800);
const PULL_TIMEOUT: Duration = Duration::from_secs(4 * 3_600);
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// An empty image for probing a runtime.
const PROBE_IMAGE: &str = "localhost/ares-empty:latest";

#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum RuntimeKind {
    Podman,
    Docker,
    Apptainer,
}

impl RuntimeKind {
    /// In the order in which they are tried.
    pub const ALL: [RuntimeKind; 3] = [RuntimeKind::Podman, RuntimeKind::Docker, RuntimeKind::Apptainer];

    pub fn as_str(self) -> &'static str {
        match self {
            RuntimeKind::Podman => "podman",
            RuntimeKind::Docker => "docker",
            RuntimeKind::Apptainer => "apptainer",
        }
    }

    /// Whether this node has the program.
    pub fn is_installed(self) -> bool {
        is_in_path(self.as_str()) && (self != RuntimeKind::Docker || has_daemon())
    }
}

pub fn is_in_path(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|dir| dir.join(program).is_file())
}

/// Whether docker's daemon may be local: the client can also use a remote one.
fn has_daemon() -> bool {
    match std::env::var("DOCKER_HOST") {
        Ok(address) => address.strip_prefix("unix://").is_some_and(|socket| Path::new(socket).exists()),
        Err(_) => Path::new("/var/run/docker.sock").exists(),
    }
}

/// What the containers of an agent have in common.
#[derive(Clone, Debug)]
pub struct RuntimeContext {
    /// The agent's directory for them.
    pub dir: PathBuf,
    /// Unique among the agents of a machine.
    pub id: String,
    pub is_root: bool,
    /// The vendor whose GPU support containers need.
    pub gpus: Option<Vendor>,
}

impl RuntimeContext {
    fn holder(&self) -> PathBuf {
        self.dir.join("holder")
    }

    /// Makes what the containers need.
    pub fn make(&self) -> io::Result<()> {
        fs::create_dir_all(&self.dir)?;
        pause::write(&self.holder())
    }
}

/// A host path and its mount point in the container.
pub type BindMount = (PathBuf, PathBuf);

/// An installed container runtime. Errors are the runtime's own messages.
pub trait ContainerRuntime: Send + Sync {
    fn kind(&self) -> RuntimeKind;
    /// Size of an image; `None` = it is not here.
    fn bytes(&self, image: &str) -> Option<u64>;
    /// The version that a tag stands for: for an engine in its store, and for Apptainer in the registry.
    fn identify(&self, image: &str) -> Result<ImagePin, String>;
    /// Pulls an image, and aborts once `is_wanted` returns false.
    fn fetch(&self, image: &str, is_wanted: &dyn Fn() -> bool) -> Result<(), String>;
    fn remove(&self, image: &str) -> Result<(), String>;
    /// Where images are.
    fn store(&self) -> Option<PathBuf>;
    /// An image without files.
    fn empty(&self) -> Result<String, String>;
    /// Starts a container and returns its holder, which lives while `lock` is held. The runtime mounts `shown` itself
    /// if the container cannot be modified from outside.
    fn hold(&self, name: &str, image: &str, lock: &Path, shown: &[BindMount]) -> Result<Pid, String>;
    /// Ends a container, if it is there.
    fn end(&self, name: &str) -> Result<(), String>;
    /// Names of this agent's containers.
    fn names(&self) -> Result<Vec<String>, String>;
}

/// The configurations to probe for this runtime.
pub fn candidates(kind: RuntimeKind, site: &RuntimeContext) -> Vec<Box<dyn ContainerRuntime>> {
    let engine = |options: &'static [&'static str]| -> Box<dyn ContainerRuntime> {
        Box::new(Engine { is_docker: kind == RuntimeKind::Docker, options, site: site.clone() })
    };
    match kind {
        // Fallbacks: podman's default cgroup manager needs systemd, and crun rejects hybrid cgroup hierarchies.
        RuntimeKind::Podman => vec![
            engine(&[]),
            engine(&["--cgroup-manager=cgroupfs"]),
            engine(&["--runtime=runc", "--cgroup-manager=cgroupfs"]),
        ],
        RuntimeKind::Docker => vec![engine(&[])],
        RuntimeKind::Apptainer => vec![Box::new(Apptainer { site: site.clone() })],
    }
}

fn always() -> bool {
    true
}

fn ask(command: &mut Command) -> Result<String, String> {
    run(command, COMMAND_TIMEOUT, always)
}

/// Podman or docker.
struct Engine {
    is_docker: bool,
    /// Global options that precede each subcommand.
    options: &'static [&'static str],
    site: RuntimeContext,
}

impl Engine {
    fn call(&self) -> Command {
        let mut command = clean_command(self.kind().as_str());
        command.args(self.options);
        command
    }

    fn label(&self) -> String {
        format!("ares={}", self.site.id)
    }

    /// The options that differ between podman and docker.
    fn own_options(&self) -> Vec<&'static str> {
        let RuntimeContext { is_root, gpus, .. } = self.site;
        let mut options = match (self.is_docker, is_root) {
            (true, _) => vec!["--userns=host"],
            // The holder's limits must not exceed the agent's.
            (false, true) => vec!["--ulimit=nofile=1024:1024", "--ulimit=nproc=1024:1024"],
            (false, false) => vec!["--userns=keep-id"],
        };
        if !self.is_docker {
            options.extend(["--http-proxy=false", "--image-volume=ignore"]);
        }
        match gpus {
            Some(Vendor::Nvidia) if self.is_docker => options.push("--gpus=all"),
            Some(Vendor::Nvidia) => options.push("--device=nvidia.com/gpu=all"),
            Some(Vendor::Amd) => options.extend(["--device=/dev/kfd", "--device=/dev/dri"]),
            None => {}
        }
        options
    }
}

impl ContainerRuntime for Engine {
    fn kind(&self) -> RuntimeKind {
        if self.is_docker { RuntimeKind::Docker } else { RuntimeKind::Podman }
    }

    fn bytes(&self, image: &str) -> Option<u64> {
        ask(self.call().args(["image", "inspect", "--format={{.Size}}", image])).ok()?.parse().ok()
    }

    fn identify(&self, image: &str) -> Result<ImagePin, String> {
        // Podman's `RepoDigests` mix those of an index with those of one platform's image.
        let digests = if self.is_docker { "{{range .RepoDigests}} {{.}}{{end}}" } else { " {{.Digest}}" };
        let format = "--format={{.Id}}".to_owned() + digests;
        Ok(parse_identity(image, &ask(self.call().args(["image", "inspect", &format, image]))?))
    }

    fn fetch(&self, image: &str, is_wanted: &dyn Fn() -> bool) -> Result<(), String> {
        // Podman would read the registry in `dir:5000/a` as a transport and a local path.
        let source = if self.is_docker { image.to_owned() } else { format!("docker://{image}") };
        run(self.call().args(["pull", "--quiet", &source]), PULL_TIMEOUT, is_wanted).map(drop)
    }

    fn remove(&self, image: &str) -> Result<(), String> {
        ask(self.call().args(["rmi", image])).map(drop)
    }

    fn store(&self) -> Option<PathBuf> {
        let format = if self.is_docker { "--format={{.DockerRootDir}}" } else { "--format={{.Store.GraphRoot}}" };
        ask(self.call().args(["info", format])).ok().map(PathBuf::from)
    }

    fn empty(&self) -> Result<String, String> {
        if self.bytes(PROBE_IMAGE).is_none() {
            let archive = self.site.dir.join("empty.tar");
            // An archive ends with blocks of zeros.
            fs::write(&archive, [0; 10_240]).map_err(|error| format!("{}: {error}", archive.display()))?;
            ask(self.call().arg("import").arg(archive).arg(PROBE_IMAGE))?;
        }
        Ok(PROBE_IMAGE.to_owned())
    }

    fn hold(&self, name: &str, image: &str, lock: &Path, _: &[BindMount]) -> Result<Pid, String> {
        let holder = format!("{}:{}:ro", self.site.holder().display(), pause::PROGRAM_PATH);
        let lock = format!("{}:{}:ro", lock.display(), pause::LOCK_PATH);
        let mut command = self.call();
        command.args(["run", "--detach", "--pull=never", "--network=host", "--log-driver=none", "--no-healthcheck"]);
        command.args(["--security-opt=label=disable", "--stop-timeout=0", "--name", name, "--label", &self.label()]);
        command.args(self.own_options());
        // The image must not choose an account that could then control the holder. Rootless docker maps 0 to the agent's.
        command.arg(if self.is_docker {
            "--user=0:0".to_owned()
        } else {
            format!("--user={}:{}", geteuid(), getegid())
        });
        command.args([
            "--entrypoint",
            pause::PROGRAM_PATH,
            "--volume",
            &holder,
            "--volume",
            &lock,
            image,
            name,
            pause::LOCK_PATH,
        ]);
        run(&mut command, START_TIMEOUT, always)?;
        let answer = ask(self.call().args(["container", "inspect", "--format={{.State.Pid}}", name]))?;
        let started = answer.parse::<i32>().ok().filter(|pid| *pid > 0).ok_or("its process exited immediately")?;
        pause::wait_for_start(started, name)
            .ok_or_else(|| format!("its process {started} is not a holder with the agent's uid on this machine"))
    }

    fn end(&self, name: &str) -> Result<(), String> {
        let mut command = self.call();
        match self.is_docker {
            true => command.args(["rm", "--force", "--volumes", name]),
            false => command.args(["rm", "--force", "--ignore", name]),
        };
        match ask(&mut command) {
            Err(stderr) if stderr.contains("No such container") => Ok(()),
            ended => ended.map(drop),
        }
    }

    fn names(&self) -> Result<Vec<String>, String> {
        let filter = format!("--filter=label={}", self.label());
        let stdout = ask(self.call().args(["ps", "--all", "--format={{.Names}}", &filter]))?;
        Ok(stdout.lines().map(str::to_owned).collect())
    }
}

/// Reads an image's ID and then its digests, each of which may follow a repository and `@`.
fn parse_identity(image: &str, text: &str) -> ImagePin {
    let mut words = text.split_whitespace();
    let id = format!("sha256:{}", words.next().unwrap_or_default().trim_start_matches("sha256:"));
    // Podman gives a digest even to an image that no registry has.
    if image.starts_with("localhost/") {
        return ImagePin { digest: String::new(), id };
    }
    let digest = words.find_map(|word| match word.split_once('@') {
        Some((name, digest)) if proto::image::full(name) == repository(image) => Some(digest),
        Some(_) => None,
        None => Some(word),
    });
    ImagePin { digest: digest.unwrap_or_default().to_owned(), id }
}

/// A name without its tag.
pub fn repository(image: &str) -> &str {
    image.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')).map_or(image, |(repository, _)| repository)
}

/// Apptainer has no daemon and no container list: a container is just its process.
struct Apptainer {
    site: RuntimeContext,
}

impl Apptainer {
    fn call(&self) -> Command {
        let mut command = clean_command(self.kind().as_str());
        // It builds images there, by default in /tmp.
        command.arg("--quiet").env("APPTAINER_TMPDIR", &self.site.dir);
        command
    }

    fn file(&self, image: &str) -> PathBuf {
        // An image without files is a directory.
        if image.starts_with('/') {
            image.into()
        } else {
            self.site.dir.join(format!("{}.sif", image.replace('/', "+")))
        }
    }
}

impl ContainerRuntime for Apptainer {
    fn kind(&self) -> RuntimeKind {
        RuntimeKind::Apptainer
    }

    fn bytes(&self, image: &str) -> Option<u64> {
        fs::metadata(self.file(image)).ok().map(|file| file.len())
    }

    /// A SIF file does not record its source's digest, and differs with each conversion.
    fn identify(&self, image: &str) -> Result<ImagePin, String> {
        let mut command = clean_command("skopeo");
        command.args(["inspect", "--no-tags", "--format={{.Digest}}"]);
        let logins = std::env::home_dir().map(|home| home.join(".apptainer/docker-config.json"));
        if let Some(logins) = logins.filter(|file| file.exists()) {
            command.arg("--authfile").arg(logins);
        }
        Ok(ImagePin { digest: ask(command.arg(format!("docker://{image}")))?, id: String::new() })
    }

    fn fetch(&self, image: &str, is_wanted: &dyn Fn() -> bool) -> Result<(), String> {
        let file = self.file(image);
        let fresh = file.with_extension("new");
        let mut command = self.call();
        command.args(["pull", "--force", "--disable-cache"]).arg(&fresh).arg(format!("docker://{image}"));
        let fetched = run(&mut command, PULL_TIMEOUT, is_wanted)
            .and_then(|_| fs::rename(&fresh, &file).map_err(|error| format!("{}: {error}", file.display())));
        if fetched.is_err() {
            let _ = fs::remove_file(fresh);
        }
        fetched
    }

    fn remove(&self, image: &str) -> Result<(), String> {
        fs::remove_file(self.file(image)).map_err(|error| error.to_string())
    }

    fn store(&self) -> Option<PathBuf> {
        Some(self.site.dir.clone())
    }

    fn empty(&self) -> Result<String, String> {
        let empty = self.site.dir.join("empty");
        let made =
            ["dev", "proc", "sys", "tmp", "var/tmp"].iter().try_for_each(|dir| fs::create_dir_all(empty.join(dir)));
        made.map_err(|error| format!("{}: {error}", empty.display()))?;
        Ok(empty.display().to_string())
    }

    fn hold(&self, name: &str, image: &str, lock: &Path, shown: &[BindMount]) -> Result<Pid, String> {
        let bind = |source: &Path, at: &Path, more: &str| format!("--bind={}:{}{more}", source.display(), at.display());
        let mut command = self.call();
        command.args(["exec", "--cleanenv", "--no-mount=home,cwd", "--writable-tmpfs"]);
        command.arg(bind(&self.site.holder(), Path::new(pause::PROGRAM_PATH), ":ro"));
        command.arg(bind(lock, Path::new(pause::LOCK_PATH), ":ro"));
        if self.site.is_root {
            command.arg("--no-privs");
        } else {
            // Without root nothing can be made in an image.
            let known = shown.iter().filter(|(source, _)| source.exists());
            command.args(known.map(|(source, at)| bind(source, at, "")));
        }
        command.args(self.site.gpus.map(|vendor| match vendor {
            Vendor::Nvidia => "--nv",
            Vendor::Amd => "--rocm",
        }));
        command.arg(self.file(image)).args([pause::PROGRAM_PATH, name, pause::LOCK_PATH]);
        detach(command, name)
    }

    fn end(&self, name: &str) -> Result<(), String> {
        let began = Instant::now();
        while pause::all().any(|(holder, held)| held == name && !holder.kill()) {
            if began.elapsed() > COMMAND_TIMEOUT {
                return Err(format!("the holder of {name} does not end"));
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    fn names(&self) -> Result<Vec<String>, String> {
        Ok(pause::all().map(|(_, name)| name).filter(|name| name.contains(&self.site.id)).collect())
    }
}

/// Starts a holder that outlives the agent, and waits until it runs.
fn detach(mut command: Command, name: &str) -> Result<Pid, String> {
    let failed = |error: io::Error| format!("{}: {error}", RuntimeKind::Apptainer.as_str());
    let mut errors = anonymous_file().map_err(failed)?;
    command.stdout(Stdio::null()).stderr(errors.try_clone().map_err(failed)?);
    // SAFETY: between fork and exec it makes one system call.
    unsafe { command.pre_exec(|| Ok(setsid().map(drop)?)) };
    let mut child = command.spawn().map_err(failed)?;
    let began = Instant::now();
    let holder = loop {
        if let Some(holder) = pause::find_under(child.id() as i32, name) {
            break holder;
        }
        if let Some(status) = child.try_wait().map_err(failed)? {
            let stderr = read(&mut errors).map_err(failed)?;
            return Err(if stderr.is_empty() { status.to_string() } else { stderr });
        }
        if began.elapsed() > START_TIMEOUT {
            kill_group(&mut child);
            return Err(format!(
                "{} started nothing within {} s",
                RuntimeKind::Apptainer.as_str(),
                START_TIMEOUT.as_secs()
            ));
        }
        std::thread::sleep(POLL_INTERVAL);
    };
    // Reaps it, whenever it ends.
    let reaps = std::thread::Builder::new().name("container".into()).spawn(move || child.wait());
    reaps.map(|_| holder).map_err(failed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_apptainer_image_name_maps_to_a_sif_file() {
        let site = RuntimeContext { dir: "/d".into(), id: "x".into(), is_root: true, gpus: None };
        let apptainer = Apptainer { site };
        let file = |image: &str| apptainer.file(image).display().to_string();
        assert_eq!(file("docker.io/library/debian:12"), "/d/docker.io+library+debian:12.sif");
        assert_eq!(file("/d/empty"), "/d/empty");
    }

    #[test]
    fn an_images_digest_is_that_of_its_own_repository() {
        for (image, text, digest) in [
            ("r.example:5000/a:1", "1e sha256:0f", "sha256:0f"),
            ("docker.io/library/debian", "sha256:1e mirror.example/debian@sha256:2d debian@sha256:0f", "sha256:0f"),
            ("docker.io/library/built:1", "sha256:1e", ""),
            ("localhost/built:1", "1e sha256:0f", ""),
        ] {
            assert_eq!(parse_identity(image, text), ImagePin { digest: digest.into(), id: "sha256:1e".into() });
        }
    }

    #[test]
    fn docker_and_podman_get_their_own_userns_and_gpu_options() {
        let options = |is_docker, is_root| {
            let site = RuntimeContext { dir: "/d".into(), id: "x".into(), is_root, gpus: Some(Vendor::Nvidia) };
            Engine { is_docker, options: &[], site }.own_options().join(" ")
        };
        assert_eq!(options(true, true), "--userns=host --gpus=all");
        assert!(options(false, false).starts_with("--userns=keep-id --http-proxy=false"));
        assert!(options(false, true).ends_with("--device=nvidia.com/gpu=all"));
        let site = RuntimeContext { dir: "/d".into(), id: "x".into(), is_root: true, gpus: Some(Vendor::Amd) };
        let amd = Engine { is_docker: true, options: &[], site }.own_options();
        assert_eq!(amd, ["--userns=host", "--device=/dev/kfd", "--device=/dev/dri"]);
    }
}
