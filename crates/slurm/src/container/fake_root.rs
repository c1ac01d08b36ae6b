//! Lets package managers work under `--container-remap-root`. Only one uid and gid are mapped, so changing to any other
//! would fail; a seccomp filter skips such calls and reports success.
//!
//! The filter is written out because seccompiler's would kill 32-bit programs, and cannot set `SPEC_ALLOW`.

use std::mem::offset_of;
use std::{fs, io};

use nix::errno::Errno;
use nix::libc::{self, seccomp_data, sock_filter};

/// `AUDIT_ARCH_AARCH64` or `AUDIT_ARCH_X86_64`. Other ABIs number their calls differently, and are not filtered.
const NATIVE_ABI: u32 = if cfg!(target_arch = "aarch64") { 0xc000_00b7 } else { 0xc000_003e };

const SKIPPED_CALLS: &[libc::c_long] = &[
    #[cfg(target_arch = "x86_64")]
    libc::SYS_chown,
    #[cfg(target_arch = "x86_64")]
    libc::SYS_lchown,
    libc::SYS_fchown,
    libc::SYS_fchownat,
    libc::SYS_setgid,
    libc::SYS_setgroups,
    libc::SYS_setregid,
    libc::SYS_setresgid,
    libc::SYS_setresuid,
    libc::SYS_setreuid,
    libc::SYS_setuid,
];

pub struct Filter(Vec<sock_filter>);

impl Filter {
    pub fn build() -> Self {
        let instruction = |code: u32, jt, jf, k| sock_filter { code: code as u16, jt, jf, k };
        let load = |offset: usize| instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, 0, 0, offset as u32);
        let skip_if = |value| instruction(libc::BPF_JMP | libc::BPF_JEQ, 1, 0, value);
        let skip_unless = |value| instruction(libc::BPF_JMP | libc::BPF_JEQ, 0, 1, value);
        // With an errno of 0, the call returns 0.
        let [allow, succeed] =
            [libc::SECCOMP_RET_ALLOW, libc::SECCOMP_RET_ERRNO].map(|action| instruction(libc::BPF_RET, 0, 0, action));
        let mut program = vec![load(offset_of!(seccomp_data, arch)), skip_if(NATIVE_ABI), allow];
        program.push(load(offset_of!(seccomp_data, nr)));
        program.extend(SKIPPED_CALLS.iter().flat_map(|call| [skip_unless(*call as u32), succeed]));
        program.push(allow);
        Self(program)
    }

    /// Applies to the calling thread, which must have `no_new_privs`. It does not allocate.
    pub fn install(&self) -> io::Result<()> {
        let program = libc::sock_fprog { len: self.0.len() as u16, filter: self.0.as_ptr().cast_mut() };
        // Before Linux 5.16, any filter would otherwise turn on slow mitigations of speculative execution.
        let flags = libc::SECCOMP_FILTER_FLAG_SPEC_ALLOW;
        // SAFETY: the kernel only reads the program, which outlives the call.
        let result = unsafe { libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, flags, &program) };
        Ok(Errno::result(result).map(drop)?)
    }
}

/// apt verifies that it has dropped its privileges, so it must not try. Call this inside the container.
pub fn configure_apt() {
    // Fails in an image without apt.
    let _ = fs::write("/etc/apt/apt.conf.d/00ares-remap-root", "APT::Sandbox::User \"root\";\n");
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt, chown};

    use super::*;

    #[test]
    fn chown_under_fake_root_succeeds_without_changing_the_owner() {
        let filtered = std::thread::spawn(|| -> io::Result<()> {
            nix::sys::prctl::set_no_new_privs()?;
            Filter::build().install()?;
            let file = tempfile::NamedTempFile::new()?;
            let owner = fs::metadata(&file)?.uid();
            chown(&file, Some(owner + 1), None)?;
            assert_eq!(fs::metadata(&file)?.uid(), owner);
            Ok(())
        });
        filtered.join().unwrap().unwrap();
    }
}
