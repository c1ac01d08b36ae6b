//! How clients reach the machines of a job that runs in a partner cluster: through a replica of their own, which has the
//! services for logs and files of an agent.

/// Metadata of such a call: the address, without its beginning.
pub const HEADER: &str = "ares-abroad";
const MARK: &str = "abroad/";

/// Whether this is the name of a partner's machine, such as `berlin/gpu7`.
pub fn is_abroad(node: &str) -> bool {
    node.contains('/')
}

/// Stands for the address of the agent on the `nth` machine of an attempt.
pub fn address(job_id: u64, nth: usize) -> String {
    format!("{MARK}{job_id}/{nth}")
}

/// The value of [`HEADER`]; `None` for the address of a machine of this cluster.
pub fn header(address: &str) -> Option<&str> {
    address.strip_prefix(MARK)
}

/// The job and the number of its machine.
pub fn read(header: &str) -> Option<(u64, u32)> {
    let (job_id, nth) = header.split_once('/')?;
    job_id.parse().ok().zip(nth.parse().ok())
}
