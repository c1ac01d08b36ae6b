//! A last message for when Ctrl-C, SIGTERM or SIGHUP ends a command before the user knows its effect.
//!
//! The command still dies of the signal: only then does a shell end the loop or the script around it.

use std::ffi::c_int;
use std::sync::atomic::{AtomicPtr, Ordering};

use nix::sys::signal::{SigHandler, Signal, raise, signal};

/// Never freed: a handler in another thread may be reading it.
static LINE: AtomicPtr<String> = AtomicPtr::new(std::ptr::null_mut());

/// The line is printed if a signal comes while this exists. One at a time.
#[must_use]
pub struct InterruptMessage {
    caught: Vec<Signal>,
}

impl InterruptMessage {
    /// A signal that is ignored or handled stays so.
    pub fn install(line: &str) -> Self {
        let mut words = Self { caught: Vec::new() };
        words.change(line);
        for number in [Signal::SIGINT, Signal::SIGTERM, Signal::SIGHUP] {
            if is_deadly(number) {
                // SAFETY: the handler makes only calls that are safe in one.
                let _ = unsafe { signal(number, SigHandler::Handler(say_and_die)) };
                words.caught.push(number);
            }
        }
        words
    }

    pub fn change(&mut self, line: &str) {
        LINE.store(Box::into_raw(Box::new(crate::output::visible(line) + "\n")), Ordering::Release);
    }
}

impl Drop for InterruptMessage {
    fn drop(&mut self) {
        self.caught.iter().copied().for_each(make_deadly);
    }
}

fn is_deadly(number: Signal) -> bool {
    // SAFETY: zeros are a valid action, and without a new one the call only reads.
    unsafe {
        let mut action: nix::libc::sigaction = std::mem::zeroed();
        nix::libc::sigaction(number as c_int, std::ptr::null(), &raw mut action) == 0
            && action.sa_sigaction == nix::libc::SIG_DFL
    }
}

fn make_deadly(number: Signal) {
    // SAFETY: the default action runs no code of this program.
    let _ = unsafe { signal(number, SigHandler::SigDfl) };
}

extern "C" fn say_and_die(number: c_int) {
    use rustix::event::{PollFd, PollFlags, Timespec, poll};

    let stderr = rustix::stdio::stderr();
    // A full pipe must not keep the command alive.
    let has_room = poll(&mut [PollFd::new(&stderr, PollFlags::OUT)], Some(&Timespec::default())) == Ok(1);
    // SAFETY: it points to a text that is never changed or freed.
    if let Some(line) = unsafe { LINE.load(Ordering::Acquire).as_ref() }.filter(|_| has_room) {
        let _ = rustix::io::write(stderr, line.as_bytes());
    }
    if let Ok(number) = Signal::try_from(number) {
        make_deadly(number);
        let _ = raise(number);
    }
}
