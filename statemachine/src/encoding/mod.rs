//! How values become bytes, and the only user of bincode. It has one fixed configuration and ordered maps only, so
//! equal content gives equal bytes on every replica. `storage::codec` builds entries and stored values from it.

pub(crate) mod extension;

use bincode::enc::write::Writer;
use bincode::error::EncodeError;
use serde::Serialize;
use serde::de::DeserializeOwned;
pub use vocabulary::release::{FLOOR, LEVEL};

/// bincode 2 `standard()` (little-endian, variable-length integers), the only codec so far.
pub const CODEC: u8 = 1;

/// Largest stored record, in bytes. The largest are a lease of 4,096 parts with all exits and a 256 KiB body.
pub const MAX_RECORD_BYTES: usize = 16 << 20;

/// Bytes that can't be read: damaged, or written by a newer binary. A client can't cause this.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CodecError {
    #[error("{len} bytes are fewer than the {least} of a header")]
    Short { len: usize, least: usize },
    #[error("{len} bytes are more than the limit of {limit}")]
    Long { len: usize, limit: usize },
    #[error("codec {0} is unknown to this binary (it knows {CODEC})")]
    Codec(u8),
    #[error("it needs feature level {0}, this binary knows {LEVEL}: install a newer one")]
    Schema(u16),
    #[error("field {0} is unknown to this binary: install a newer one")]
    Field(u16),
    #[error("checksum is {found:032x}, should be {stored:032x}")]
    Checksum { stored: u128, found: u128 },
    #[error("payload does not decode: {0}")]
    Payload(String),
    #[error("{0} bytes are left after the payload")]
    Trailing(usize),
    #[error("key of table {tag} does not decode ({len} bytes)")]
    Key { tag: u8, len: usize },
}

const CONFIG: bincode::config::Configuration = bincode::config::standard();

/// Appends the bytes of `value` without the fields it gained since the first release.
pub(crate) fn put<T: Serialize + ?Sized>(value: &T, out: &mut Vec<u8>) {
    bincode::serde::encode_into_writer(value, VecWriter(out), CONFIG)
        .expect("records hold only types that bincode can write, and a Vec takes every byte");
}

/// bincode's own writer for a `Vec` goes through `std::io`, and counts the bytes.
struct VecWriter<'a>(&'a mut Vec<u8>);

impl Writer for VecWriter<'_> {
    #[inline(always)]
    fn write(&mut self, bytes: &[u8]) -> Result<(), EncodeError> {
        self.0.extend_from_slice(bytes);
        Ok(())
    }
}

/// Reads a value from the beginning of `bytes`. Also returns the number of bytes used.
pub(crate) fn take<T: DeserializeOwned>(bytes: &[u8]) -> Result<(T, usize), CodecError> {
    bincode::serde::decode_from_slice::<T, _>(bytes, CONFIG.with_limit::<MAX_RECORD_BYTES>())
        .map_err(|err| CodecError::Payload(err.to_string()))
}

/// Like [`put`] for a list of bytes, which serde would write one by one.
pub(crate) fn put_bytes(bytes: &[u8], out: &mut Vec<u8>) {
    put(&bytes.len(), out);
    out.extend_from_slice(bytes);
}

/// Takes what [`put_bytes`] wrote off the front of `rest`.
pub(crate) fn take_bytes<'a>(rest: &mut &'a [u8]) -> Result<&'a [u8], CodecError> {
    let (bytes, used) = bincode::borrow_decode_from_slice(rest, CONFIG.with_limit::<MAX_RECORD_BYTES>())
        .map_err(|err| CodecError::Payload(err.to_string()))?;
    *rest = &rest[used..];
    Ok(bytes)
}

/// Reads a value; all bytes must be used.
fn take_all<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    let (value, used) = take(bytes)?;
    if used == bytes.len() { Ok(value) } else { Err(CodecError::Trailing(bytes.len() - used)) }
}
