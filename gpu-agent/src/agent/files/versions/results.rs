//! Lists the results on the node, so that the leader can move the last copies away from a drained one.

use std::io;

use proto::v1;

use crate::agent::data_dir::attempts::Attempts;

const PAGE_LENGTH: usize = 256;

/// The first ended attempts with files whose token is above `after`.
pub(super) fn page(attempts: &Attempts, after: u64) -> io::Result<v1::ResultsPage> {
    let results_of = |token: u64| {
        if token <= after || !attempts.has_files(token).ok()? || !attempts.has_ended(token) {
            return None;
        }
        Some(v1::AttemptResults { token, job_id: attempts.read_record(token).ok()?.live.job_id })
    };
    let attempts = attempts.tokens()?.into_iter().filter_map(results_of).take(PAGE_LENGTH).collect();
    Ok(v1::ResultsPage { after, attempts })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::data_dir::attempts::AttemptRecord;
    use crate::ipc::record::Containment;

    #[test]
    fn a_page_has_only_later_attempts_that_have_ended_with_files() {
        let dir = tempfile::tempdir().unwrap();
        let attempts = Attempts::open(dir.path()).unwrap();
        let mut locks = Vec::new();
        for (token, has_files, is_running) in [(1, true, false), (2, true, false), (3, false, false), (4, true, true)] {
            let lease = v1::DesiredLease { job_id: token * 10, ranks: 1, ..Default::default() };
            attempts.make(token, &AttemptRecord::new(&lease, 0, true, "boot", Containment::Weak), None).unwrap();
            let (rank_dir, lock) = attempts.make_rank(token, 0, None).unwrap();
            if is_running {
                locks.push(lock);
            } else {
                // A process that another test forks may keep the lock for a moment.
                std::fs::remove_file(rank_dir.join(crate::ipc::record::LOCK)).unwrap();
            }
            if has_files {
                std::fs::write(attempts.work(token).join("model"), "").unwrap();
            }
        }
        assert_eq!(page(&attempts, 1).unwrap().attempts, [v1::AttemptResults { token: 2, job_id: 20 }]);
        assert_eq!(page(&attempts, 2).unwrap().attempts, []);
    }
}
