//! Warns of the waiting jobs that a change of settings leaves above a maximum.

use proto::v1;

pub(crate) fn warn(groups: &[v1::ExceedingJobs]) {
    for v1::ExceedingJobs { setting, count, job_ids, command, services } in groups {
        if !services.is_empty() {
            eprintln!(
                "WARNING: new instances of {} would be refused: deploy them within the rules.",
                services.join(", ")
            );
            continue;
        }
        let maximum = if setting == "limit-gpus" { "a limit on GPUs" } else { setting.as_str() };
        let (jobs, which) = match count {
            1 => ("1 waiting job exceeds".to_owned(), "it".to_owned()),
            _ if *count > job_ids.len() as u64 => {
                (format!("{count} waiting jobs exceed"), format!("the first {}", job_ids.len()))
            }
            _ => (format!("{count} waiting jobs exceed"), "them".to_owned()),
        };
        let advice = if !command.starts_with("ares cancel") {
            "To change"
        } else if setting.starts_with(vocabulary::site::RULES) {
            "To cancel"
        } else {
            "No smaller request fits. To cancel"
        };
        eprintln!("WARNING: {jobs} {maximum}. {advice} {which}: {command}");
    }
}
