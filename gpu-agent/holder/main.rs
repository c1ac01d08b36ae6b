//! The container holder: `holder NAME LOCK` exits once it gets an exclusive lock on the file LOCK.
//!
//! It must run in any image, so it uses no C library. `build.rs` compiles it, and `agent/containers/pause.rs` embeds it.

#![no_std]
#![no_main]

use arch::{EXIT_GROUP, FLOCK, OPENAT, PPOLL, syscall};

const AT_FDCWD: isize = -100;
const O_RDONLY: isize = 0;
const LOCK_EX: isize = 2;

/// The top of a new process's stack.
#[repr(C)]
struct Arguments {
    count: usize,
    program: *const u8,
    name: *const u8,
    lock: *const u8,
}

extern "C" fn main(arguments: &Arguments) -> ! {
    // SAFETY: none of these calls writes to memory.
    unsafe {
        let file = syscall(OPENAT, [AT_FDCWD, arguments.lock as isize, O_RDONLY, 0]);
        if syscall(FLOCK, [file, LOCK_EX, 0, 0]) == 0 {
            syscall(EXIT_GROUP, [0; 4]);
        }
        // Without a usable lock, the container stays until the engine removes it.
        loop {
            syscall(PPOLL, [0; 4]);
        }
    }
}

#[panic_handler]
fn panic(_: &core::panic::PanicInfo) -> ! {
    loop {}
}

#[cfg(target_arch = "x86_64")]
mod arch {
    pub const FLOCK: isize = 73;
    pub const EXIT_GROUP: isize = 231;
    pub const OPENAT: isize = 257;
    pub const PPOLL: isize = 271;

    core::arch::global_asm!(".globl _start", "_start:", "mov rdi, rsp", "call {}", sym super::main);

    pub unsafe fn syscall(number: isize, [a, b, c, d]: [isize; 4]) -> isize {
        let result;
        // SAFETY: the kernel's calling convention; the caller is responsible for the arguments.
        unsafe {
            core::arch::asm!(
                "syscall",
                inout("rax") number => result, in("rdi") a, in("rsi") b, in("rdx") c, in("r10") d,
                out("rcx") _, out("r11") _,
            );
        }
        result
    }
}

#[cfg(target_arch = "aarch64")]
mod arch {
    pub const FLOCK: isize = 32;
    pub const OPENAT: isize = 56;
    pub const PPOLL: isize = 73;
    pub const EXIT_GROUP: isize = 94;

    core::arch::global_asm!(".globl _start", "_start:", "mov x0, sp", "bl {}", sym super::main);

    pub unsafe fn syscall(number: isize, [a, b, c, d]: [isize; 4]) -> isize {
        let result;
        // SAFETY: the kernel's calling convention; the caller is responsible for the arguments.
        unsafe {
            core::arch::asm!("svc 0", in("x8") number, inout("x0") a => result, in("x1") b, in("x2") c, in("x3") d);
        }
        result
    }
}
