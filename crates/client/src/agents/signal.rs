//! Sends signals to a running job's processes, through `ares exec`.

use std::process::{Command, Stdio};

use job_runtime::own_binary;

use crate::output::humanize::signal_name;

/// Which processes of a job get a signal.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SignalTarget {
    /// What srun started.
    Steps,
    /// The tasks of one step.
    Step(u32),
    /// Those of one step that catch it, as for `Catching`.
    StepHandlers(u32),
    /// The batch script's shell alone.
    Batch,
    /// Processes with a handler, except data loader workers. The signal would kill a wrapping shell or `tee`.
    Catching,
    All,
}

/// Marks a local proxy for a remote task, which is signalled on its own node.
pub const STANDS_IN: &str = "ARES_FOR_TASK";
/// The value of [`STANDS_IN`] for a proxy that writes only complete lines.
pub const LINE_BUFFERED: &str = "lines";

/// Sends the signal `$1` to the processes of this attempt that `$2` means. It and its own helpers ignore the signal. srun
/// is left out, since it would pass the signal on to tasks that have it. `$3` is the signal's number; a line is printed for each
/// process that got it. The node's `ares` sends it to handlers so that none gets it twice; up to 0.3.0, it can't.
///
/// A process can overwrite its environment, so the variables that identify it are restored from its
/// [`job_runtime::step_marker`]; shims up to 0.3.0 set none. `batch` ignores it, since daemons lead sessions too.
/// Without a PID namespace, another cluster's attempt with the same token may be visible; its directory differs.
const SEND: &str = r#"
trap '' "$1" 2>/dev/null
line='
'
leads() {
    id=$1
    set -- ${2##*) }
    [ "$id" = "$4" ]
}
caught() { sed -n 's/^SigCgt:.*\(........\)$/0x\1/p' "/proc/$1/status" | grep . || echo 0; }
reads_data() {
    name=$(cat "/proc/$1/comm")
    parent=$(sed -n 's/^PPid:[^0-9]*//p' "/proc/$1/status")
    faults=1216 abort=32 illegal=8
    [ "$name" = pt_data_worker ] || {
        [ $(($(caught "$1") & ~$(caught "$parent") & (faults | abort | illegal))) = $faults ] &&
            [ "$name" = "$(cat "/proc/$parent/comm")" ]
    }
}
read_marker() {
    while read -r _ _ resource marker _; do
        case "$resource:${#marker}:$marker" in locks:19:1*) return 0 ;; esac
    done <"$1/limits"
    return 1
}
attempt=
[ "$2" != batch ] && read_marker /proc/self && attempt=${marker%????????}
handlers=
for dir in /proc/[0-9]*; do
    own=$(tr '\0' '\n' <"$dir/environ") || continue
    if read_marker "$dir" && [ "${marker%????????}" = "$attempt" ]; then
        own="$own${line}ARES_FENCING_TOKEN=$ARES_FENCING_TOKEN${line}ARES_NODE=$ARES_NODE"
        step=${marker#"$attempt"}
        [ "$step" = 00000000 ] || own="$own${line}SLURM_STEP_ID=$((step % 10000000))"
    else
        case "$line$own$line" in
            *"${line}ARES_ATTEMPT_DIR=$ARES_ATTEMPT_DIR$line"*) ;;
            *"${line}ARES_ATTEMPT_DIR="*) continue ;;
        esac
    fi
    case "$line$own$line" in
        *"${line}ARES_FOR_TASK="*) continue ;;
        *"${line}ARES_FENCING_TOKEN=$ARES_FENCING_TOKEN$line"*) ;;
        *) continue ;;
    esac
    id=${dir#/proc/}
    case "$id:$(cat "$dir/comm")" in "$$":* | *:srun) continue ;; esac
    case "$2:$line$own$line" in
        catching:[0-9]*"${line}SLURM_STEP_ID=${2#*:}$line"*) ;;
        catching:[0-9]*) continue ;;
    esac
    case "$2:$line$own$line" in
        "catching:"*"${line}ARES_NODE=$ARES_NODE$line"*)
            [ $(($(caught "$id") >> ($3 - 1) & 1)) = 1 ] && ! reads_data "$id" && handlers="$handlers $id" ;;
        [0-9]*"${line}SLURM_STEP_ID=$2$line"*) kill -s "$1" "$id" ;;
        [0-9]* | catching:*) continue ;;
        all:* | "steps:"*"${line}SLURM_STEP_ID="*) kill -s "$1" "$id" ;;
        "batch:"*"${line}SLURM_STEP_ID="* | steps:*) continue ;;
        *) leads "$id" "$(cat "$dir/stat")" && kill -s "$1" "$id" ;;
    esac && echo
done 2>/dev/null
[ -z "$handlers" ] || ares shim --signal "$3" $handlers 2>/dev/null || kill -s "$1" $handlers 2>/dev/null
exit 0
"#;

/// `ares exec` beside this process of a job; the command's own words follow behind `--`.
pub fn exec_command(job_id: u64, rank: u32) -> Command {
    let mut command = own_binary::command();
    command.args(["exec", &job_id.to_string(), "--rank", &rank.to_string()]);
    command
}

/// The command that sends a signal to processes of a job, on the machine of this rank, and prints a line for each.
pub fn sender(job_id: u64, rank: u32, signal: u32, whom: SignalTarget) -> Command {
    let whom = match whom {
        SignalTarget::Steps => "steps".to_owned(),
        SignalTarget::Step(number) => number.to_string(),
        SignalTarget::StepHandlers(number) => format!("catching:{number}"),
        SignalTarget::Batch => "batch".to_owned(),
        SignalTarget::Catching => "catching".to_owned(),
        SignalTarget::All => "all".to_owned(),
    };
    let name = signal_name(signal).unwrap_or_default();
    let mut command = exec_command(job_id, rank);
    command.args(["--", "sh", "-c", SEND, "sh", name, &whom, &signal.to_string()]).stdin(Stdio::null());
    command
}

/// Runs a [`sender`]. Returns how many processes got the signal, or why it failed.
pub fn reached(sender: &mut Command) -> Result<usize, String> {
    let sent = sender.output().map_err(|error| error.to_string())?;
    match sent.status.success() {
        true => Ok(String::from_utf8_lossy(&sent.stdout).lines().count()),
        false => Err(String::from_utf8_lossy(&sent.stderr).trim().trim_start_matches("ares: ").to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::{CommandExt, ExitStatusExt};
    use std::process::Child;

    use super::*;

    /// A process of an attempt, which leads a session as a rank does.
    fn process(token: &str, dir: &str, is_step: bool) -> Child {
        let mut command = Command::new("sleep");
        command.arg("60").env_clear().env("PATH", "/usr/bin:/bin").env("ARES_FENCING_TOKEN", token);
        command.env("ARES_ATTEMPT_DIR", dir);
        if is_step {
            command.env("SLURM_STEP_ID", "0");
        }
        // SAFETY: the only call between fork and exec is safe there.
        unsafe { command.pre_exec(|| Ok(nix::unistd::setsid().map(drop)?)) };
        command.stdin(Stdio::null()).spawn().expect("sleep")
    }

    /// Which of a batch script, a step, a process of another attempt and one of another cluster got the signal.
    fn got(whom: &str) -> [bool; 4] {
        let token = format!("{}{}", std::process::id(), whom.len());
        let mut processes = [
            process(&token, "/a", false),
            process(&token, "/a", true),
            process("1", "/a", true),
            process(&token, "/b", whom != "batch"),
        ];
        // Their environment is their own once they run their program.
        std::thread::sleep(std::time::Duration::from_millis(300));
        // If the tests run in a job, its marker would select all of its processes.
        let words = ["-c", r#"ulimit -Sx 0; exec sh -c "$0" sh USR2 "$1""#, SEND, whom];
        let sent =
            Command::new("bash").args(words).env("ARES_FENCING_TOKEN", &token).env("ARES_ATTEMPT_DIR", "/a").status();
        assert!(sent.is_ok_and(|sent| sent.success()));
        std::thread::sleep(std::time::Duration::from_millis(300));
        processes.each_mut().map(|process| {
            let ended = process.try_wait().expect("its state");
            let _ = process.kill();
            let _ = process.wait();
            ended.is_some_and(|ended| ended.signal() == Some(nix::libc::SIGUSR2))
        })
    }

    #[test]
    fn a_data_loader_is_known_by_the_handlers_that_it_adds() {
        let (functions, _) = SEND.split_once("handlers=").expect("the main part");
        for (signals, is_loader) in [("", true), ("ABRT", true), ("ABRT ILL", false)] {
            let child = format!("{functions} trap : BUS SEGV FPE {signals}; reads_data $$");
            let status = Command::new("sh").args(["-c", r#"trap : ABRT; sh -c "$0" sh USR2; exit"#, &child]).status();
            assert_eq!(status.expect("sh").success(), is_loader, "{signals}");
        }
    }

    #[test]
    fn a_signal_reaches_those_that_are_meant() {
        assert_eq!(got("steps"), [false, true, false, false]);
        assert_eq!(got("batch"), [true, false, false, false]);
        assert_eq!(got("all"), [true, true, false, false]);
        assert_eq!(got("0"), [false, true, false, false]);
        assert_eq!(got("10"), [false; 4]);
    }
}
