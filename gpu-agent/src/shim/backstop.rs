//! What keeps the deadline when the shim's first thread can't: it is stopped, or waits for a disk or a file server.
//!
//! A kernel timer with SIGKILL would not do: init of a namespace ignores that of its own timer, and a namespace ends only
//! once every thread of its init has left the kernel. So a timer continues a shim that was stopped, and a thread that
//! touches no file kills the rank. Neither harms the shim, which records the end as soon as it can.

use std::io;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::ptr::null_mut;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use nix::errno::Errno;
use nix::libc;
use planted::{Bug, planted};
use rustix::time::{Itimerspec, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create, timerfd_settime};

use super::contain;
use super::control::Control;
use super::record::Containment;
use crate::clock::{self, boot_ms};

/// How long the first thread has to act by itself. Even twice this is well within the 2 s that the leader adds to a lease.
const LATE_MS: u64 = 250;
const STACK_BYTES: usize = 256 << 10;

/// A rank's deadline, as both threads see it. Clones share it.
#[derive(Clone, Default)]
pub struct Deadline(Arc<Shared>);

#[derive(Default)]
struct Shared {
    control: OnceLock<Arc<Control>>,
    /// The latest deadline that arrived by a signal ([`super::told`]), or with the order.
    told: AtomicU64,
    is_enforced: AtomicBool,
}

impl Deadline {
    /// From now on the deadline in this page counts, too.
    pub fn follow(&self, control: Arc<Control>) {
        let _ = self.0.control.set(control);
    }

    /// So that the thread needs no disk to read it.
    pub fn keep_in_memory(&self) {
        self.0.control.get().into_iter().for_each(|control| control.keep_in_memory());
    }

    pub fn tell(&self, deadline: u64) {
        self.0.told.fetch_max(deadline, Ordering::AcqRel);
    }

    /// In ms of CLOCK_BOOTTIME. Once it was enforced it lies in the past, whatever arrives later.
    pub fn at(&self) -> u64 {
        let in_page = || self.0.control.get().map_or(0, |control| control.deadline());
        if self.is_enforced() { 0 } else { in_page().max(self.0.told.load(Ordering::Acquire)) }
    }

    /// Ask last before a process is made: a disk may have held up whatever came before, for any time.
    pub fn allows_start(&self) -> io::Result<()> {
        match boot_ms() < self.at() {
            true => Ok(()),
            false => Err(io::Error::other("its start hung until its lease was over")),
        }
    }

    /// Whether the thread has begun to kill the rank.
    pub fn is_enforced(&self) -> bool {
        self.0.is_enforced.load(Ordering::SeqCst)
    }
}

/// The thread that kills the rank just behind its deadline. It goes on if this is dropped.
pub struct Backstop {
    thread: libc::pthread_t,
    /// Freed once the thread is joined.
    task: *mut Task,
}

struct Task {
    deadline: Deadline,
    containment: Containment,
    timer: OwnedFd,
    is_dismissed: AtomicBool,
}

impl Backstop {
    /// Call it after the fork of the rank's process. A thread of the standard library would set up heaps and a stack for signals, which
    /// is a thirtieth of the cost of a short task.
    pub fn start(deadline: Deadline, containment: Containment) -> io::Result<Self> {
        extern "C" fn run(task: *mut libc::c_void) -> *mut libc::c_void {
            // SAFETY: the task from below, which outlives this thread.
            unsafe { &*task.cast::<Task>() }.run();
            null_mut()
        }
        let timer = timerfd_create(clock::of_timers(), TimerfdFlags::CLOEXEC)?;
        let is_dismissed = AtomicBool::new(planted(Bug::ShimTrustsAgent));
        let task = Box::into_raw(Box::new(Task { deadline, containment, timer, is_dismissed }));
        let (mut options, mut thread) = (MaybeUninit::uninit(), MaybeUninit::uninit());
        // SAFETY: the options are made before their use and destroyed after it, the task may be shared with another thread, and a call
        // that succeeds names the thread.
        unsafe {
            libc::pthread_attr_init(options.as_mut_ptr());
            libc::pthread_attr_setstacksize(options.as_mut_ptr(), STACK_BYTES);
            let refused = libc::pthread_create(thread.as_mut_ptr(), options.as_ptr(), run, task.cast());
            libc::pthread_attr_destroy(options.as_mut_ptr());
            if refused != 0 {
                return Err(io::Error::from_raw_os_error(refused));
            }
            Ok(Self { thread: thread.assume_init(), task })
        }
    }

    /// Tells the thread to end. Call it once no process of the rank is left.
    pub fn dismiss(&self) {
        let task = self.task();
        task.is_dismissed.store(true, Ordering::SeqCst);
        task.wake_at(0);
    }

    /// Waits for a thread that was dismissed. It kills nothing after this, if it is true.
    pub fn join(self) -> bool {
        // SAFETY: the thread was not joined before, and the task is freed only if the thread has ended.
        unsafe {
            let has_ended = libc::pthread_join(self.thread, null_mut()) == 0;
            if has_ended {
                drop(Box::from_raw(self.task));
            }
            has_ended
        }
    }

    fn task(&self) -> &Task {
        // SAFETY: it is freed only by `join`, which takes this value.
        unsafe { &*self.task }
    }
}

impl Task {
    fn run(&self) {
        loop {
            let at = self.deadline.at().saturating_add(LATE_MS);
            self.wake_at(at);
            // After the timer is set: that may have undone the wake of a dismissal.
            if self.is_dismissed.load(Ordering::SeqCst) {
                return;
            }
            if boot_ms() >= at {
                break;
            }
            let _ = rustix::io::read(&self.timer, &mut [0; 8]);
        }
        self.deadline.0.is_enforced.store(true, Ordering::SeqCst);
        contain::kill_all(&self.containment, None);
    }

    fn wake_at(&self, at: u64) {
        let once = Itimerspec { it_interval: Timespec::default(), it_value: clock::timespec(at) };
        let _ = timerfd_settime(&self.timer, TimerfdTimerFlags::ABSTIME, &once);
    }
}

/// A kernel timer that sends SIGCONT to this process.
pub struct Alarm {
    timer: libc::timer_t,
    set_for: Option<u64>,
}

impl Alarm {
    /// Fails where the user may queue no more signals (`ulimit -i`), or a filter forbids the call.
    pub fn new() -> io::Result<Self> {
        // SAFETY: all zeros are a valid sigevent.
        let mut event: libc::sigevent = unsafe { std::mem::zeroed() };
        event.sigev_notify = libc::SIGEV_SIGNAL;
        event.sigev_signo = libc::SIGCONT;
        let mut timer: libc::timer_t = null_mut();
        // SAFETY: both pointers are valid for the call.
        Errno::result(unsafe { libc::timer_create(clock::of_sleeps() as libc::clockid_t, &mut event, &mut timer) })?;
        Ok(Self { timer, set_for: None })
    }

    /// Continues this process just behind `wake`, unless it has moved the timer by then.
    pub fn set(&mut self, wake: u64) {
        if self.set_for.replace(wake) == Some(wake) {
            return;
        }
        let at = clock::timespec(wake.saturating_add(LATE_MS));
        // SAFETY: all zeros are a valid itimerspec, without an interval.
        let mut once: libc::itimerspec = unsafe { std::mem::zeroed() };
        once.it_value.tv_sec = at.tv_sec as _;
        once.it_value.tv_nsec = at.tv_nsec as _;
        // SAFETY: the timer exists until the drop, and the former value need not be asked for.
        unsafe { libc::timer_settime(self.timer, libc::TIMER_ABSTIME, &once, null_mut()) };
    }
}

impl Drop for Alarm {
    fn drop(&mut self) {
        // SAFETY: made by `new`, and not used any more.
        unsafe { libc::timer_delete(self.timer) };
    }
}
