//! prost's codec with small buffers. tonic makes two of 8 KiB at each end of a call, where most messages have some hundred bytes,
//! and a leader keeps them for each agent's stream. They grow as needed.

use std::marker::PhantomData;

use prost::Message;
use tonic::codec::BufferSettings;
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
