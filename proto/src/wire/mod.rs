//! A client's connections to replicas and agents.

mod body;
mod channel;
mod socket;
#[cfg(test)]
mod tests;

pub use body::Received;
pub use channel::Channel;
pub use socket::encrypt;
