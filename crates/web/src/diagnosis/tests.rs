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
    let lines = output.iter().flat_map(|(second, text)| {
        text.lines().map(move |text| v1::OutputLine { unix_ms: second * 1_000, text: text.into() })
    });
    let report = v1::RankReport {
        lines: lines.collect(),
        exit: Some(v1::Exit { code: code.max(0), signal: code.min(0).unsigned_abs() }),
        stopped: code == STOPPED,
        ended_unix_ms: 100_000,
        ..Default::default()
    };
    Evidence { rank, report, ..Default::default() }
}

fn blame(ranks: &[Evidence]) -> RankError {
    failure::root_cause(&v1::Attempt::default(), ranks).unwrap()
}

#[test]
fn a_rank_that_lost_its_peer_is_not_blamed() {
    for culprit in [rank(2, STOPPED, &[(99, "KeyError: 7")]), rank(2, -9, &[]), rank(2, 3, &[]), rank(2, 0, &[])] {
        assert_eq!(blame(&[rank(0, 1, &[(98, PEER)]), rank(1, STOPPED, &[]), culprit]).rank, Some(2));
    }
    let hung = blame(&[rank(0, -6, &[(99, NCCL)]), rank(1, STOPPED, &[]), rank(2, -6, &[(99, NCCL)])]);
    assert_eq!((hung.rank, hung.cause.as_deref()), (Some(1), Some("NCCL_TIMEOUT")));
    assert_eq!(blame(&[rank(0, 1, &[(99, PEER)]), rank(1, 1, &[(98, PEER)])]).cause.unwrap(), "PEER_LOST");
}

#[test]
fn the_earliest_unhandled_error_counts() {
    let handled = rank(0, STOPPED, &[(80, "OSError: retrying"), (81, "step 1\nstep 2\nstep 3")]);
    let old = rank(1, STOPPED, &[(1, "ImportError: optional")]);
    let chain = format!("KeyError: 7\nDuring handling of the above exception\n{PEER}");
    let error = blame(&[handled, old, rank(2, 1, &[(99, "EOFError")]), rank(3, 1, &[(98, &chain)])]);
    assert_eq!((error.rank, error.message.as_str()), (Some(3), "KeyError: 7"));
}

#[test]
fn an_error_handled_shortly_before_does_not_hide_the_fatal_one() {
    let raised = |error| format!("Traceback (most recent call last):\n{error}");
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
fn torchruns_root_cause_may_be_a_victim() {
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
fn causes_are_recognized() {
    for (text, cause) in [
        (" 3%|#  [rank0]: torch.OutOfMemoryError: CUDA out of memory.", Some("CUDA_OUT_OF_MEMORY")),
        ("DistBackendError: NCCL error\nLast error:\nCuda failure 2 'out of memory'", Some("CUDA_OUT_OF_MEMORY")),
        ("  what():  std::bad_alloc", Some("HOST_OUT_OF_MEMORY")),
        ("\x1b[1;35mModuleNotFoundError\x1b[0m: No module named 'x'", Some("MISSING_MODULE")),
        ("cp: error writing 'x': No space left on device", Some("DISK_FULL")),
        ("UserWarning: No module named 'numpy'\nValueError: 3", None),
    ] {
        assert_eq!(blame(&[rank(0, 1, &[(99, text)])]).cause.as_deref(), cause, "{text}");
    }
}

#[test]
fn a_running_rank_stands_out() {
    let changes: [fn(&mut Evidence); 6] = [
        |rank| rank.report.exit = Some(v1::Exit::default()),
        |rank| rank.report.waits[0].state = "running".into(),
        |rank| rank.report.lines.truncate(1),
        |rank| rank.silent_ms = Some(600_000),
        |rank| rank.gpus[0].busy_pct = Some(0),
        |rank| rank.gpus[0].power_mw = Some(600_000),
    ];
    for change in changes {
        let mut ranks = [0, 1, 2].map(|number| rank(number, 0, &[(1, "step 1\nstep 2")]));
        for Evidence { report, gpus, silent_ms, .. } in &mut ranks {
            (report.exit, *silent_ms, report.waits) = (None, Some(60_000), vec![Default::default()]);
            gpus.push(v1::MeasuredGpu { busy_pct: Some(100), power_mw: Some(110_000), ..Default::default() });
        }
        assert_eq!(outliers::compare(&ranks).rank, None);
        change(&mut ranks[1]);
        assert_eq!(outliers::compare(&ranks).rank, Some(1));
    }
}

#[test]
fn random_output_yields_short_printable_quotes() {
    let long = "é".repeat(600);
    let mut fragments =
        vec![PEER, NCCL, "\n", "\n", "\n", "\x1b[", "\x07", "[rank", "1", "]: ", "-2147483648", "KeyError: ", &long];
    fragments.extend(TORCHRUN.split_inclusive([':', '\n']).chain(TORCHRUN.lines()));
    let mut seed = 1_u64;
    let mut next = || {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        fragments[(seed >> 33) as usize % fragments.len()]
    };
    for _ in 0..500 {
        let text: String = (0..60).map(|_| next()).collect();
        let Some(RankError { quote, .. }) = failure::root_cause(&Default::default(), &[rank(0, 1, &[(99, &text)])])
        else {
            continue;
        };
        let is_clean = |line: &String| line.chars().count() <= 503 && !line.contains(char::is_control);
        assert!(quote.len() <= 7 && quote.iter().all(is_clean), "{text:?}");
    }
}
