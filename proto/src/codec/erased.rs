//! Hides the message types of unary RPCs from tonic's server, which would otherwise be compiled once for each RPC.

use std::any::TypeId;

use futures::future::BoxFuture;
use prost::Message;
use prost::bytes::Bytes;
use tonic::codec::{BufferSettings, EncodeBuf, Encoder};
use tonic::server::UnaryService;
use tonic::{Request, Response, Status};

use super::{Raw, job_lists};

/// The object-safe part of [`Message`] that a response needs.
pub trait Encode: Send {
    fn encode_into(&self, buffer: &mut EncodeBuf<'_>);
}

impl<M: Message> Encode for M {
    fn encode_into(&self, buffer: &mut EncodeBuf<'_>) {
        self.encode_raw(buffer);
    }
}

pub struct Codec;

impl tonic::codec::Codec for Codec {
    type Encode = Box<dyn Encode>;
    type Decode = Bytes;
    type Encoder = Self;
    type Decoder = Raw;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Raw {
        Raw
    }
}

impl Encoder for Codec {
    type Item = Box<dyn Encode>;
    type Error = Status;

    fn encode(&mut self, message: Self::Item, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        message.encode_into(buffer);
        Ok(())
    }

    fn buffer_settings(&self) -> BufferSettings {
        super::buffers()
    }
}

type ResponseFuture = BoxFuture<'static, Result<Response<Box<dyn Encode>>, Status>>;

/// Decodes a request and passes it to a typed handler.
pub struct Handler(Box<dyn FnMut(Request<Bytes>) -> Result<ResponseFuture, Status> + Send>);

impl Handler {
    pub fn new<M, S>(mut handler: S) -> Self
    where
        M: Message + Default + 'static,
        S: UnaryService<M, Response: Message + 'static, Future: Send + 'static> + Send + 'static,
    {
        Self(Box::new(move |request| {
            let (metadata, extensions, bytes) = request.into_parts();
            job_lists::check(TypeId::of::<M>(), &bytes)?;
            // The same status as from tonic's own decoder.
            let message = M::decode(bytes).map_err(|error| Status::internal(error.to_string()))?;
            let response = handler.call(Request::from_parts(metadata, extensions, message));
            Ok(Box::pin(async { Ok(response.await?.map(|message| Box::new(message) as Box<dyn Encode>)) }))
        }))
    }
}

impl UnaryService<Bytes> for Handler {
    type Response = Box<dyn Encode>;
    type Future = ResponseFuture;

    fn call(&mut self, request: Request<Bytes>) -> ResponseFuture {
        self.0(request).unwrap_or_else(|status| Box::pin(std::future::ready(Err(status))))
    }
}
