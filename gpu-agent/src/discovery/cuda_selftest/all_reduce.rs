//! A ring all-reduce of whole numbers. Each of N GPUs has N chunks. In N - 1 steps each passes a chunk to the next, which adds it
//! to its own; in N - 1 more the finished sums go around. A wrong word would spread to all, so each step is checked where it ends.

use std::ffi::{CStr, c_uint, c_void};
use std::ptr::null_mut;

use super::{Buffer, Cuda, GpuContext, Handle, TestError};
use crate::discovery::backend::TestFailure;

const PROGRAM: &str = concat!(include_str!("../cuda/add.ptx"), "\0");
const KERNEL: &CStr = c"add_words";
/// A chunk has a word for each thread of each block.
const BLOCKS: c_uint = 256;
const THREADS: c_uint = 256;
const CHUNK_BYTES: usize = 4 * (BLOCKS * THREADS) as usize;

/// A GPU of the ring.
struct Member<'a> {
    opened: &'a GpuContext,
    kernel: Handle,
    chunks: Vec<Buffer<'a>>,
    inbox: Buffer<'a>,
}

/// Returns the first GPU that fails. The test is skipped if a GPU is out of memory, or the driver cannot compile the
/// kernel.
pub(super) fn run(cuda: &Cuda<'_>, gpus: &[(&String, GpuContext)]) -> Option<TestFailure> {
    let (at, TestError::Fault(why)) = around(cuda, gpus).err()? else { return None };
    Some((gpus[at].0.clone(), format!("an all-reduce failed on it: {why}")))
}

/// The initial value of every word in a GPU's chunk.
fn first(gpu: usize, chunk: usize) -> u32 {
    (((gpu as u32) << 16) + chunk as u32 + 1).wrapping_mul(0x9e37_79b9)
}

/// The sum of a chunk over so many GPUs of a ring of `size`, from the one with the chunk's number on.
fn sum(chunk: usize, gpus: usize, size: usize) -> u32 {
    (chunk..chunk + gpus).map(|gpu| first(gpu % size, chunk)).fold(0, u32::wrapping_add)
}

/// An error includes the failing GPU's position in the ring.
fn around(cuda: &Cuda<'_>, gpus: &[(&String, GpuContext)]) -> Result<(), (usize, TestError)> {
    let size = gpus.len();
    let mut ring = Vec::new();
    for (at, (_, opened)) in gpus.iter().enumerate() {
        let Some(member) = Member::new(cuda, opened, at, size).map_err(|trouble| (at, trouble))? else { return Ok(()) };
        ring.push(member);
    }
    for (step, from) in (0..2 * (size - 1)).flat_map(|step| (0..size).map(move |from| (step, from))) {
        let (to, chunk) = ((from + 1) % size, (from + 2 * size - step) % size);
        let taken = ring[to].take(cuda, &ring[from], chunk, step < size - 1);
        let wanted = sum(chunk, size.min(step + 2), size);
        taken.and_then(|()| ring[to].chunks[chunk].holds(wanted)).map_err(|trouble| (to, trouble))?;
    }
    for (at, member) in ring.iter().enumerate() {
        let has_all = || (0..size).try_for_each(|chunk| member.chunks[chunk].holds(sum(chunk, size, size)));
        cuda.enter(member.opened).and_then(|()| has_all()).map_err(|trouble| (at, trouble))?;
    }
    Ok(())
}

impl<'a> Member<'a> {
    /// `None`: the driver cannot compile the kernel, which is not a GPU fault.
    fn new(cuda: &'a Cuda<'a>, opened: &'a GpuContext, at: usize, size: usize) -> Result<Option<Self>, TestError> {
        cuda.enter(opened)?;
        let (mut module, mut kernel) = (null_mut(), null_mut());
        // SAFETY: both texts end with a zero, and each call writes one handle. The module ends with the process.
        let is_compiled = unsafe {
            (cuda.load)(&mut module, PROGRAM.as_ptr().cast()) == 0
                && (cuda.kernel)(&mut kernel, module, KERNEL.as_ptr()) == 0
        };
        if !is_compiled {
            return Ok(None);
        }
        let filled =
            |chunk| cuda.allocate(CHUNK_BYTES).and_then(|buffer| buffer.fill(first(at, chunk)).map(|()| buffer));
        let chunks = (0..size).map(filled).collect::<Result<_, _>>()?;
        Ok(Some(Self { opened, kernel, chunks, inbox: cuda.allocate(CHUNK_BYTES)? }))
    }

    /// Adds the peer's chunk to this GPU's, or overwrites it unless `adds` is set.
    fn take(&self, cuda: &Cuda<'_>, from: &Self, chunk: usize, adds: bool) -> Result<(), TestError> {
        cuda.enter(self.opened)?;
        let (mut own, mut inbox) = (self.chunks[chunk].at, self.inbox.at);
        let (target, source) = (if adds { inbox } else { own }, from.chunks[chunk].at);
        // SAFETY: both buffers have this size, each in its context.
        cuda.tried(unsafe { (cuda.pass)(target, self.opened.context, source, from.opened.context, CHUNK_BYTES) })?;
        if adds {
            let mut arguments: [*mut c_void; 2] = [(&raw mut own).cast(), (&raw mut inbox).cast()];
            // SAFETY: the kernel takes two addresses, and touches one word behind each for each thread.
            cuda.tried(unsafe {
                (cuda.launch)(
                    self.kernel,
                    BLOCKS,
                    1,
                    1,
                    THREADS,
                    1,
                    1,
                    0,
                    null_mut(),
                    arguments.as_mut_ptr(),
                    null_mut(),
                )
            })?;
        }
        // SAFETY: it takes nothing.
        cuda.tried(unsafe { (cuda.wait)() })
    }
}
