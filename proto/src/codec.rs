//! prost's codec with small buffers. tonic makes two of 8 KiB at each end of a call, where most messages have some hundred bytes,
//! and a leader keeps them for each agent's stream. They grow as needed.

use std::marker::PhantomData;

use prost::Message;
use prost::bytes::{BufMut, Bytes};
use tonic::Status;
use tonic::codec::{BufferSettings, EncodeBuf, Encoder};
use tonic_prost::{ProstDecoder, ProstEncoder};

const BUFFER: usize = 1 << 10;
/// A stream passes on its messages when no other one is ready, or at this many bytes; as in tonic.
const AT_ONCE: usize = 32 << 10;

pub struct Codec<Sent, Heard>(PhantomData<(Sent, Heard)>);

impl<Sent, Heard> Default for Codec<Sent, Heard> {
    fn default() -> Self {
        Self(PhantomData)
    }
}

impl<Sent: Message + 'static, Heard: Message + Default + 'static> tonic::codec::Codec for Codec<Sent, Heard> {
    type Encode = Sent;
    type Decode = Heard;
    type Encoder = ProstEncoder<Sent>;
    type Decoder = ProstDecoder<Heard>;

    fn encoder(&mut self) -> Self::Encoder {
        ProstEncoder::new(BufferSettings::new(BUFFER, AT_ONCE))
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstDecoder::new(BufferSettings::new(BUFFER, AT_ONCE))
    }
}

/// The same for a request that is encoded already.
#[derive(Default)]
pub struct OfEncoded<Heard>(PhantomData<Heard>);

impl<Heard: Message + Default + 'static> tonic::codec::Codec for OfEncoded<Heard> {
    type Encode = Bytes;
    type Decode = Heard;
    type Encoder = Verbatim;
    type Decoder = ProstDecoder<Heard>;

    fn encoder(&mut self) -> Self::Encoder {
        Verbatim
    }

    fn decoder(&mut self) -> Self::Decoder {
        ProstDecoder::new(BufferSettings::new(BUFFER, AT_ONCE))
    }
}

pub struct Verbatim;

impl Encoder for Verbatim {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, bytes: Bytes, into: &mut EncodeBuf<'_>) -> Result<(), Status> {
        into.put_slice(&bytes);
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(BUFFER, AT_ONCE)
    }
}
