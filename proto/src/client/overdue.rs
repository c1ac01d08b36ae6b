//! Keeps a call's attempts open after their timeout. The replica may only be slow, and a retry would be no faster.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};

use tonic::Status;

use super::classify;
use crate::error::Failure;

/// The oldest unanswered attempt at each address.
pub(super) struct Overdue<Fut>(Vec<(String, Pin<Box<Fut>>)>);

impl<T, Fut: Future<Output = Result<T, Status>>> Overdue<Fut> {
    pub fn new() -> Self {
        Self(Vec::new())
    }

    pub fn keep(&mut self, addr: &str, attempt: Pin<Box<Fut>>) {
        if self.0.iter().all(|(known, _)| known != addr) {
            self.0.push((addr.to_owned(), attempt));
        }
    }

    /// The response to `current`, or a final one to an overdue attempt, with the address that sent it.
    pub async fn race(&mut self, addr: &str, mut current: Pin<&mut Fut>) -> (String, Result<T, Status>) {
        poll_fn(|cx| match self.poll_final(cx) {
            Poll::Pending => current.as_mut().poll(cx).map(|response| (addr.to_owned(), response)),
            late => late,
        })
        .await
    }

    fn poll_final(&mut self, cx: &mut Context<'_>) -> Poll<(String, Result<T, Status>)> {
        let mut found = Poll::Pending;
        self.0.retain_mut(|(addr, attempt)| {
            match attempt.as_mut().poll(cx) {
                Poll::Pending => return true,
                Poll::Ready(Err(status)) if classify(&Failure::from(status.clone())).is_some() => {}
                Poll::Ready(response) => found = Poll::Ready((addr.clone(), response)),
            }
            false
        });
        found
    }
}
