//! prost's codec with small buffers. tonic makes two of 8 KiB at each end of a call, where most messages have some hundred bytes,
//! and a leader keeps them for each agent's stream. They grow as needed.

pub mod erased;
mod job_lists;

use std::marker::PhantomData;

use prost::Message;
use prost::bytes::{Buf, BufMut, Bytes};
use tonic::Status;
use tonic::codec::{BufferSettings, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic_prost::{ProstDecoder, ProstEncoder};

const BUFFER_BYTES: usize = 1 << 10;
/// A stream passes on its messages when no other one is ready, or at this many bytes; as in tonic.
const YIELD_THRESHOLD_BYTES: usize = 32 << 10;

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
        ProstEncoder::new(buffers())
    }

    fn decoder(&mut self) -> Self::Decoder {
        decoder()
    }
}

fn buffers() -> BufferSettings {
    BufferSettings::new(BUFFER_BYTES, YIELD_THRESHOLD_BYTES)
}

pub fn decoder<M>() -> ProstDecoder<M> {
    ProstDecoder::new(buffers())
}

/// Sends requests that are already encoded, and reads responses with the given decoder.
pub struct PreEncoded<D>(pub D);

impl<D: Decoder<Item: Send, Error = Status> + Clone + Send + 'static> tonic::codec::Codec for PreEncoded<D> {
    type Encode = Bytes;
    type Decode = D::Item;
    type Encoder = Raw;
    type Decoder = D;

    fn encoder(&mut self) -> Raw {
        Raw
    }

    fn decoder(&mut self) -> D {
        self.0.clone()
    }
}

/// Passes a message's bytes through.
#[derive(Clone)]
pub struct Raw;

impl Encoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, into: &mut EncodeBuf<'_>) -> Result<(), Status> {
        into.put(message);
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        buffers()
    }
}

impl Decoder for Raw {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(from.copy_to_bytes(from.remaining())))
    }

    fn buffer_settings(&self) -> BufferSettings {
        buffers()
    }
}
