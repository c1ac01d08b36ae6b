//! The one process of a container: a program of a few bytes that does nothing, so that every image can run it.
//!
//! It waits for the lock of a file, and ends once it has that. The agent that made the container shares the lock with the shims of
//! its ranks. So a holder never outlives all of these, however they end and whatever becomes of the agent's directory.

use std::collections::BTreeMap;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::{Duration, Instant};

use crate::shim::inside::share;
use crate::shim::record::Pid;

/// Where a container has the program. It is also the program's name among processes, before the container's.
pub const PLACE: &str = "/.ares-holder";
/// Where a container has the file of the lock. It is the program's argument after the container's name.
pub const LOCK: &str = "/.ares-lock";
/// Variables that the programs for containers add to those of an image, and how more of them begin.
const ADDED: [&str; 7] = ["HOME", "HOSTNAME", "TERM", "container", "PWD", "PS1", "PROMPT_COMMAND"];
const BEGINNINGS: [&str; 2] = ["APPTAINER_", "SINGULARITY_"];

const BEGINS: Duration = Duration::from_secs(5);
const LOOK: Duration = Duration::from_millis(5);

/// Writes the program to `path`, unless it is there: it can't be changed while it runs.
pub fn write(path: &Path) -> io::Result<()> {
    let program = program();
    if fs::read(path).is_ok_and(|known| known == program) {
        return Ok(());
    }
    let fresh = path.with_extension("new");
    fs::write(&fresh, program)?;
    fs::set_permissions(&fresh, Permissions::from_mode(0o755))?;
    fs::rename(fresh, path)
}

/// Makes the file of a holder's lock, and holds that.
pub fn keep(path: &Path) -> io::Result<File> {
    // The holder has the account that the image names.
    File::create(path)?.set_permissions(Permissions::from_mode(0o644))?;
    share(path)
}

/// An executable whose only segment is the file itself.
fn program() -> Vec<u8> {
    const BASE: u64 = 0x40_0000;
    const HEADERS: u64 = 64 + 56;
    let (machine, code) = code();
    let size = HEADERS + code.len() as u64;
    let mut file = b"\x7fELF\x02\x01\x01".to_vec();
    file.resize(16, 0);
    let short = |file: &mut Vec<u8>, values: &[u16]| values.iter().for_each(|value| file.extend(value.to_le_bytes()));
    let word = |file: &mut Vec<u8>, values: &[u32]| values.iter().for_each(|value| file.extend(value.to_le_bytes()));
    let long = |file: &mut Vec<u8>, values: &[u64]| values.iter().for_each(|value| file.extend(value.to_le_bytes()));
    // An executable (2) for this machine, its first instruction, and where the segment is described.
    short(&mut file, &[2, machine]);
    word(&mut file, &[1]);
    long(&mut file, &[BASE + HEADERS, 64, 0]);
    word(&mut file, &[0]);
    short(&mut file, &[64, 56, 1, 0, 0, 0]);
    // The segment: loaded (1), to be read and executed (5), from the beginning of the file on.
    word(&mut file, &[1, 5]);
    long(&mut file, &[0, BASE, BASE, size, size, 0x1_0000]);
    file.extend(code);
    file
}

/// The number of this kind of machine, and the instructions. Where the file can't be locked, the program waits for a signal for good.
fn code() -> (u16, Vec<u8>) {
    if cfg!(target_arch = "aarch64") {
        let steps: [&[u32]; 4] = [
            // openat(AT_FDCWD, argv[2], O_RDONLY)
            &[0x9280_0c60, 0xf940_0fe1, 0xd280_0002, 0xd280_0708, 0xd400_0001],
            // flock(that, LOCK_EX)
            &[0xd280_0041, 0xd280_0408, 0xd400_0001],
            // If that gave 0: exit_group(0)
            &[0xb500_0060, 0xd280_0bc8, 0xd400_0001],
            // A loop of ppoll(0, 0, 0, 0, 0)
            &[0xd280_0000, 0xd280_0001, 0xd280_0002, 0xd280_0003, 0xd280_0004, 0xd280_0928, 0xd400_0001, 0x17ff_fff9],
        ];
        return (183, steps.concat().into_iter().flat_map(u32::to_le_bytes).collect());
    }
    let steps: [&[u8]; 4] = [
        // open(argv[2], O_RDONLY)
        &[0x48, 0x8b, 0x7c, 0x24, 0x18, 0x31, 0xf6, 0xb8, 0x02, 0, 0, 0, 0x0f, 0x05],
        // flock(that, LOCK_EX)
        &[0x89, 0xc7, 0xbe, 0x02, 0, 0, 0, 0xb8, 0x49, 0, 0, 0, 0x0f, 0x05],
        // If that gave 0: exit_group(0)
        &[0x85, 0xc0, 0x75, 0x09, 0x31, 0xff, 0xb8, 0xe7, 0, 0, 0, 0x0f, 0x05],
        // A loop of pause()
        &[0xb8, 0x22, 0, 0, 0, 0x0f, 0x05, 0xeb, 0xf7],
    ];
    (62, steps.concat())
}

/// The holder of the container with this name.
pub fn find(name: &str) -> Option<Pid> {
    holders().find(|(_, held)| held == name).and_then(|(number, _)| Pid::of(number).ok())
}

/// The same, a moment later if need be: a program may have started its process before that becomes the holder.
pub fn begun(name: &str) -> Option<Pid> {
    let began = Instant::now();
    loop {
        match find(name) {
            None if began.elapsed() < BEGINS => std::thread::sleep(LOOK),
            found => return found,
        }
    }
}

/// Names of the containers whose holders are alive, of whatever agent.
pub fn names() -> Vec<String> {
    holders().map(|(_, name)| name).collect()
}

fn holders() -> impl Iterator<Item = (i32, String)> {
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    let numbers = processes.filter_map(|entry| entry.file_name().to_str()?.parse::<i32>().ok());
    numbers.filter_map(|number| {
        let line = fs::read(format!("/proc/{number}/cmdline")).ok()?;
        let mut words = line.split(|byte| *byte == 0);
        let is_one = words.next() == Some(PLACE.as_bytes());
        let name = words.next().filter(|_| is_one)?;
        Some((number, String::from_utf8_lossy(name).into_owned()))
    })
}

/// The variables that the image sets.
pub fn variables(holder: Pid) -> io::Result<BTreeMap<String, String>> {
    Ok(of_image(&fs::read(format!("/proc/{}/environ", holder.number))?))
}

fn of_image(environ: &[u8]) -> BTreeMap<String, String> {
    let is_images =
        |name: &str| !ADDED.contains(&name) && !BEGINNINGS.iter().any(|beginning| name.starts_with(beginning));
    let pairs = environ.split(|byte| *byte == 0).filter_map(|entry| std::str::from_utf8(entry).ok()?.split_once('='));
    pairs.filter(|(name, _)| is_images(name)).map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::CommandExt;
    use std::process::{Child, Command};

    use super::*;

    fn start(program: &Path, name: &str, lock: &Path) -> Child {
        write(program).unwrap();
        loop {
            match Command::new(program).arg0(PLACE).arg(name).arg(lock).env("HOME", "/h").env("LR", "0.1").spawn() {
                // A process that another test starts has the file open for a moment.
                Err(error) if error.kind() == io::ErrorKind::ExecutableFileBusy => {}
                started => return started.unwrap(),
            }
        }
    }

    #[test]
    fn the_program_runs_here_and_is_found_by_the_containers_name() {
        let dir = tempfile::tempdir().unwrap();
        let (path, name) = (dir.path().join("holder"), format!("ares-test-{}", std::process::id()));
        let lock = dir.path().join("lock");
        let _kept = keep(&lock).unwrap();
        let mut child = start(&path, &name, &lock);
        let holder = begun(&name).unwrap();
        assert_eq!(holder.number as u32, child.id());
        let variables = variables(holder).unwrap();
        assert_eq!((variables["LR"].as_str(), variables.get("HOME")), ("0.1", None));
        assert!(names().contains(&name) && child.try_wait().unwrap().is_none());
        assert!(!holder.kill(), "it was alive");
        child.wait().unwrap();
        assert!(find(&name).is_none());
    }

    #[test]
    fn the_program_ends_when_the_last_one_lets_go_of_its_lock() {
        let dir = tempfile::tempdir().unwrap();
        let lock = dir.path().join("lock");
        let (agent, shim) = (keep(&lock).unwrap(), share(&lock).unwrap());
        let mut child = start(&dir.path().join("holder"), "ares-test-lock", &lock);
        drop(agent);
        let waits = format!("/proc/{}/fd/3", child.id());
        while !Path::new(&waits).exists() {
            assert!(child.try_wait().unwrap().is_none(), "the shim has the lock");
            std::thread::sleep(LOOK);
        }
        drop((dir, shim));
        assert_eq!(child.wait().unwrap().code(), Some(0));
    }

    #[test]
    fn only_the_images_own_variables_are_taken() {
        let environ = b"PATH=/opt/bin\0HOSTNAME=n1\0APPTAINER_NAME=x\0NOTE=a=b\nc\0\xff=1\0";
        let wanted = [("PATH", "/opt/bin"), ("NOTE", "a=b\nc")];
        assert_eq!(of_image(environ), BTreeMap::from(wanted.map(|(name, value)| (name.to_owned(), value.to_owned()))));
    }
}
