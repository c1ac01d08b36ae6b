use super::*;

const PEER: &str = "RuntimeError: [gloo/transport/tcp/pair.cc:544] Connection closed by peer [127.0.0.1]:4242";
const NCCL: &str = "[E ProcessGroupNCCL.cpp:607] Watchdog caught collective operation timeout: WorkNCCL(SeqNum=7)";
const TORCHRUN: &str = "\
W0101 torch/distributed/elastic/multiprocessing/api.py:1028] Sending process 30 closing signal SIGTERM
Traceback (most recent call last):
torch.distributed.elastic.multiprocessing.errors.ChildFailedError:
  rank      : 0 (local_rank: 0)
  exitcode  : -9 (pid: 30)  (SIGKILL)
  rank      : 2 (local_rank: 2)
  exitcode  : -11 (pid: 32)  (SIGSEGV)
Root Cause (first observed failure):
  rank      : 1 (local_rank: 1)
  exitcode  : 1 (pid: 31)";
const STOPPED: i32 = -15;

/// A rank that ended at second 100. `output` has times in seconds, and a negative code is a signal.
fn rank(rank: u32, code: i32, output: &[(i64, &str)]) -> Evidence {
    let lines = output.iter().flat_map(|(second, text)| text.lines().map(move |text| (second * 1_000, text)));
    let (output, exit) = (Output::parse(lines), Some(Exit::from_return_code(code)));
    Evidence { rank, output, exit, stopped: code == STOPPED, ended_unix_ms: 100_000, ..Default::default() }
}

fn task(step: u32, task: u32, code: i32, output: &[(i64, &str)]) -> Evidence {
    Evidence { task: Some(TaskId { step, task }), ..rank(0, code, output) }
}

struct Blame {
    rank: Option<u32>,
    task: Option<(u32, u32)>,
    worker: Option<u32>,
    cause: Option<&'static str>,
    summary: String,
    message: String,
    quote: String,
    signature: String,
}

fn blame(ranks: &[Evidence]) -> Blame {
    let Finding { process, worker, cause, summary, message, quote, signature, .. } = root_cause(ranks).unwrap();
    let (rank, task) = (process.map(|it| it.rank), process.and_then(|it| it.task).map(|id| (id.step, id.task)));
    Blame { rank, task, worker, cause: cause.map(|it| it.code), summary, message, quote: quote.join("\n"), signature }
}

fn raised(error: &str) -> String {
    format!("Traceback (most recent call last):\n  File \"train.py\", line 7, in <module>\n    main()\n{error}")
}

#[test]
fn a_rank_that_lost_its_peer_is_not_blamed() {
    for culprit in [rank(2, STOPPED, &[(99, "KeyError: 7")]), rank(2, -9, &[]), rank(2, 3, &[]), rank(2, 0, &[])] {
        assert_eq!(blame(&[rank(0, 1, &[(98, PEER)]), rank(1, STOPPED, &[]), culprit]).rank, Some(2));
    }
    let hung = blame(&[rank(0, -6, &[(99, NCCL)]), rank(1, STOPPED, &[]), rank(2, -6, &[(99, NCCL)])]);
    assert_eq!((hung.rank, hung.cause), (Some(1), Some("NCCL_TIMEOUT")));
    assert_eq!(blame(&[rank(0, 1, &[(99, PEER)]), rank(1, 1, &[(98, PEER)])]).cause.unwrap(), "PEER_LOST");
}

#[test]
fn the_earliest_unhandled_error_is_blamed() {
    let handled = rank(0, STOPPED, &[(80, "OSError: retrying"), (81, "step 1\nstep 2\nstep 3")]);
    let old = rank(1, STOPPED, &[(1, "ImportError: optional")]);
    let chain = format!("KeyError: 7\nDuring handling of the above exception\n{PEER}");
    let error = blame(&[handled, old, rank(2, 1, &[(99, "EOFError")]), rank(3, 1, &[(98, &chain)])]);
    assert_eq!((error.rank, error.message.as_str()), (Some(3), "KeyError: 7"));
}

#[test]
fn an_error_handled_shortly_before_does_not_hide_the_fatal_one() {
    let (fatal, caught) = (raised("KeyError: 1"), raised("ModuleNotFoundError: No module named 'apex'"));
    let cleanup = format!("Exception ignored in atexit callback\n{}", raised("OSError: closed"));
    for ranks in [
        vec![rank(0, 1, &[(99, "CUDA out of memory, halving the batch"), (99, &fatal)])],
        vec![rank(0, 1, &[(96, &caught), (99, &fatal)])],
        vec![rank(0, STOPPED, &[(96, &caught)]), rank(1, 1, &[(99, &fatal)])],
        vec![rank(0, 1, &[(90, &fatal), (99, &cleanup)])],
    ] {
        assert_eq!(blame(&ranks).message, "KeyError: 1");
    }
}

#[test]
fn a_crashed_worker_is_blamed_over_torchruns_reported_root_cause() {
    let error = blame(&[rank(0, 1, &[(98, &format!("[rank1]: {PEER}")), (99, TORCHRUN)])]);
    assert_eq!(error.worker, Some(2));
    assert!(error.summary.contains("SIGSEGV"), "{}", error.summary);
}

#[test]
fn the_silent_worker_of_a_stopped_torchrun_is_inferred() {
    let signals = "elastic] Sending process 7 closing signal\nelastic] Sending process 8 closing signal";
    let first = format!("[rank0]: {PEER}\n[rank1]: {PEER}\n{signals}");
    let second = format!("[rank3]: {PEER}\n{signals}");
    let error = blame(&[rank(0, STOPPED, &[(99, &first)]), rank(1, STOPPED, &[(99, &second)])]);
    assert_eq!((error.rank, error.worker), (Some(1), Some(2)));
}

#[test]
fn a_deepspeed_worker_that_only_lost_its_peer_is_not_blamed() {
    let (labelled, timeout) = (format!("[rank0]: {PEER}"), format!("[rank0]:{NCCL}"));
    for (workers, code, text, worker, cause) in [
        (2, -9, labelled.as_str(), Some(1), None),
        (2, 1, &labelled, Some(1), None),
        (3, 1, &labelled, None, None),
        (2, -9, PEER, None, None),
        (2, 1, PEER, None, None),
        (1, 1, PEER, None, Some("PEER_LOST")),
        (2, -6, &timeout, Some(1), Some("NCCL_TIMEOUT")),
        (4, 1, "[rank2]: MemoryError", Some(2), Some("HOST_OUT_OF_MEMORY")),
    ] {
        let kills: Vec<_> = (0..workers).map(|pid| format!("[sigkill_handler] Killing subprocess {pid}")).collect();
        let exit = format!("[sigkill_handler] ['python'] exits with return code = {code}");
        let error = blame(&[rank(0, code & 0xff, &[(9, text), (10, &kills.join("\n")), (100, &exit)])]);
        assert_eq!((error.worker, error.cause), (worker, cause), "{workers} {code} {text}");
    }
}

#[test]
fn known_error_messages_map_to_their_causes() {
    for (text, cause) in [
        (" 3%|#  [rank0]: torch.OutOfMemoryError: CUDA out of memory.", Some("CUDA_OUT_OF_MEMORY")),
        ("DistBackendError: NCCL error\nLast error:\nCuda failure 2 'out of memory'", Some("CUDA_OUT_OF_MEMORY")),
        ("  what():  std::bad_alloc", Some("HOST_OUT_OF_MEMORY")),
        ("\x1b[1;35mModuleNotFoundError\x1b[0m: No module named 'x'", Some("MISSING_MODULE")),
        ("cp: error writing 'x': No space left on device", Some("DISK_FULL")),
        ("ValueError: invalid literal for int() with base 10: 'GPU-52a3'", Some("GPU_UUID_REJECTED")),
        (
            "ValueError: env:// rendezvous: environment variable RANK expected, but not set",
            Some("RANK_VARIABLES_UNSET"),
        ),
        ("KeyError: 'LOCAL_RANK'", Some("RANK_VARIABLES_UNSET")),
        ("RuntimeError: unable to write to file </torch_1_2>: No space left on device", Some("SHARED_MEMORY_FULL")),
        ("RuntimeError: [enforce fail at inline_container.cc:1] . unexpected pos 7 vs 5", Some("WRITE_FAILED")),
        ("  File \"a.py\", line 1\n    SemLock()\nOSError: [Errno 28] No space left on device", None),
        ("torch.OutOfMemoryError: XPU out of memory", None),
        ("CUDA out of memory, halving the batch\nloss is NaN", None),
        ("KeyError: 1\nNo module named 'wandb', skipping the upload", None),
        ("ImportError: Failed to import a because of this error:\nNo module named 'b'", Some("MISSING_MODULE")),
        ("UserWarning: No module named 'numpy'\nValueError: 3", None),
    ] {
        assert_eq!(blame(&[rank(0, 1, &[(99, text)])]).cause, cause, "{text}");
    }
}

#[test]
fn a_rank_that_differs_from_its_peers_is_an_outlier() {
    let changes: [fn(&mut Evidence); 6] = [
        |rank| rank.exit = Some(Exit::default()),
        |rank| rank.waits[0].state = "running".into(),
        |rank| rank.output.last_lines.truncate(1),
        |rank| rank.silent_ms = Some(600_000),
        |rank| rank.gpus[0].busy_pct = Some(0),
        |rank| rank.gpus[0].power_watts = Some(600),
    ];
    for change in changes {
        let mut ranks = [0, 1, 2].map(|number| rank(number, 0, &[(1, "step 1\nstep 2")]));
        for Evidence { exit, waits, gpus, silent_ms, .. } in &mut ranks {
            (*exit, *silent_ms, *waits) = (None, Some(60_000), vec![Default::default()]);
            gpus.push(Gpu { busy_pct: Some(100), power_watts: Some(110), ..Default::default() });
        }
        assert_eq!(compare(&ranks).outliers.first().map(|it| it.rank.rank), None);
        change(&mut ranks[1]);
        assert_eq!(compare(&ranks).outliers.first().map(|it| it.rank.rank), Some(1));
    }
}

#[test]
fn random_output_yields_short_printable_quotes() {
    let long = "é".repeat(600);
    let mut fragments =
        vec![PEER, NCCL, "\n", "\n", "\n", "\x1b[", "\x07", "[rank", "1", "]: ", "-2147483648", "KeyError: ", &long];
    fragments.extend(TORCHRUN.split_inclusive([':', '\n']).chain(TORCHRUN.lines()));
    fragments.extend([
        "(A pid=1) ",
        "ERROR a.py:1]",
        "  File \"",
        "mpirun noticed that process rank ",
        " signal ",
        "F",
    ]);
    let mut seed = 1_u64;
    let mut next = || {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        fragments[(seed >> 33) as usize % fragments.len()]
    };
    for _ in 0..500 {
        let text: String = (0..60).map(|_| next()).collect();
        let quote = root_cause(&[rank(0, 1, &[(99, &text)])]).unwrap_or_default().quote;
        let is_clean = |line: &String| line.chars().count() <= 503 && !line.contains(char::is_control);
        assert!(quote.len() <= 11 && quote.iter().all(is_clean), "{text:?}");
    }
}

#[test]
fn a_handled_error_is_not_the_cause_of_a_later_exit() {
    let caught = raised("ModuleNotFoundError: No module named 'apex'");
    let fallback = format!("During handling of the above exception\n{}", raised("KeyError: 1"));
    for (code, second, then) in [
        (-11, 90, ""),
        (139, 90, "run.sh: line 3: 12 Segmentation fault python train.py"),
        (-9, 99, "step 1"),
        (-6, 90, ""),
        (1, 90, "step 1\nstep 2\nstep 3"),
        (1, 99, "  4%|#   | 17/387"),
        (1, 99, "loss is NaN"),
        (2, 90, "train.py: error: unrecognized arguments"),
        (1, 90, &raised("KeyError: 1")),
        (1, 90, &fallback),
        (247, 90, "[launch.py:1:sigkill_handler] ['python'] exits with return code = -9"),
    ] {
        let ranks = [rank(0, STOPPED, &[(90, &caught)]), rank(1, code, &[(90, &caught), (second, then)])];
        for error in [blame(&ranks), blame(&ranks[1..])] {
            assert_eq!((error.rank, error.cause), (Some(1), None), "{code} {then}");
        }
    }
}

#[test]
fn the_fatal_error_is_quoted_with_its_location() {
    let fatal = raised("KeyError: 1");
    let prefixed = |prefix: &str| fatal.lines().map(|line| format!("{prefix}{line}\n")).collect::<String>();
    let library = "  File \"/env/site-packages/a.py\", line 1, in f\n    f()\n".repeat(20);
    for text in [
        raised(&format!("{library}KeyError: 1")),
        fatal.split_once('\n').unwrap().1.to_owned(),
        prefixed("node1: "),
        prefixed("12:00 ERROR 7 [a.py:1] ").replacen("12:00", "11:59", 1),
        prefixed("    | "),
        prefixed("(Core pid=7) ERROR 01-01 00:00:00 [core.py:1] ") + &raised("RuntimeError: See root cause above."),
        raised("ray.exceptions.RayTaskError(KeyError): ray::f()\n  File \"train.py\", line 7, in f\nKeyError: 1"),
        format!("{fatal}\nException in thread Thread-1:\n{}", raised("EOFError")),
        format!("{fatal}\n{}", raised("subprocess.CalledProcessError: Command 'x' returned non-zero exit status 1.")),
    ] {
        let error = blame(&[rank(0, 1, &[(90, &text), (99, &"wandb: syncing\n".repeat(9))])]);
        assert_eq!(error.message, "KeyError: 1", "{text}");
        assert!(error.quote.contains("\"train.py\", line 7"), "{text}");
    }
    let crash = "Fatal Python error: Segmentation fault\nCurrent thread 0x7f:\n  File \"train.py\", line 7 in f";
    let parent = raised("subprocess.CalledProcessError: Command 'x' died with <Signals.SIGSEGV: 11>.");
    assert!(blame(&[rank(0, 1, &[(98, crash), (99, &parent)])]).message.starts_with("Fatal Python error"));
    assert!(blame(&[rank(0, -11, &[(99, crash)])]).quote.contains("line 7"));
}

#[test]
fn the_failed_worker_is_parsed_from_mpirun_output() {
    for report in [
        "mpirun noticed that process rank 3 with PID 0 on node n1 exited on signal 9 (Killed).",
        "prterun noticed that process rank 3 with PID 7 on node n1 exited on\nsignal 9 (Killed).",
        "mpirun detected that one or more processes exited\n  Process name: [[7,1],3]\n  Exit code:    2",
    ] {
        assert_eq!(blame(&[rank(0, 1, &[(99, report)])]).worker, Some(3), "{report}");
    }
}

#[test]
fn a_failed_step_is_blamed_unless_the_script_survived_it() {
    let with = |others: Vec<Evidence>| {
        let step = [task(1, 0, 1, &[(97, PEER)]), task(1, 1, 1, &[(98, "KeyError: 7")]), task(0, 0, STOPPED, &[])];
        blame(&step.into_iter().chain(others).collect::<Vec<_>>()).task
    };
    assert_eq!(with(vec![rank(0, 1, &[(100, PEER)])]), Some((1, 1)));
    assert_eq!(with(vec![rank(0, 3, &[])]), Some((1, 1)));
    assert_eq!(with(vec![rank(0, 1, &[(100, "OSError: the script's own")])]), None);
    assert_eq!(with(vec![rank(0, 139, &[])]), None);
    assert_eq!(with(vec![Evidence { ended_unix_ms: 900_000, ..rank(0, 1, &[]) }]), None);
    assert_eq!(with(vec![rank(0, 1, &[]), Evidence { started_unix_ms: 100_000, ..task(2, 0, 0, &[]) }]), None);
}

#[test]
fn a_hung_task_is_identified_by_comparing_tasks_of_the_same_step() {
    let running = |step, number, state: &str| Evidence {
        exit: None,
        silent_ms: Some(60_000),
        waits: vec![Wait { worker: None, state: state.into() }],
        ..task(step, number, 0, &[])
    };
    let all = [task(0, 0, 1, &[]), running(2, 0, "a"), running(1, 0, "c"), running(2, 1, "b"), running(2, 2, "a")];
    let expected = Some(TaskId { step: 2, task: 1 });
    assert_eq!(compare(&all).outliers.iter().map(|it| it.rank.task).collect::<Vec<_>>(), [expected]);
    assert_eq!(stall(&all).process.unwrap().task, expected);
}

#[test]
fn error_signatures_ignore_numbers_and_quoted_values() {
    let of = |code, error| blame(&[rank(0, code, &[(99, &raised(error))])]).signature;
    assert_eq!(of(1, "ValueError: lr 0.1 for 'adam'"), of(1, "ValueError: lr 1e-05 for 'sgd'"));
    assert_eq!(of(1, "RuntimeError: CUDA out of memory: 2 GiB"), of(1, "RuntimeError: CUDA out of memory: 20 MiB"));
    assert_ne!(of(1, "ValueError: lr 0.1"), of(1, "ValueError: momentum 0.1"));
    assert_ne!(of(3, ""), of(4, ""));
}

#[test]
fn the_output_summary_does_not_grow_with_the_output() {
    let weight = |count| {
        let entry = |n| {
            format!(
                "elastic: Sending process {n} closing signal\n[rank{n}]: KeyError\n  rank      : {n}\n  exitcode  : 1\n\
                 During handling of the above exception\nKeyError\n"
            )
        };
        rank(0, 1, &[(99, &(0..count).map(entry).collect::<String>())]).output.weight()
    };
    assert_eq!(weight(200), weight(1_000));
}
