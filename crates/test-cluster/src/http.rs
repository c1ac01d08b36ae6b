//! A minimal HTTP client that sends headers verbatim, and follows no redirects.

use std::io::{Read, Write};
use std::net::TcpStream;

use crate::wait::TIMEOUT;

#[derive(Debug)]
pub struct Response {
    pub status: u16,
    /// The status line and headers.
    pub head: String,
    /// As received: request HTTP/1.0 to avoid chunked encoding.
    pub body: String,
}

impl Response {
    pub fn parse(text: &str) -> Self {
        let (head, body) = text.split_once("\r\n\r\n").unwrap_or_else(|| panic!("not an HTTP response: {text:?}"));
        let status = head.split(' ').nth(1).and_then(|status| status.parse().ok()).expect("a status code");
        Self { status, head: head.to_owned(), body: body.to_owned() }
    }

    #[track_caller]
    pub fn expect_status(self, status: u16) -> Self {
        assert_eq!(self.status, status, "{self:?}");
        self
    }

    /// The value of a header that must be present.
    pub fn header(&self, name: &str) -> &str {
        let value = self.head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
        value.unwrap_or_else(|| panic!("no header {name}: {self:?}"))
    }
}

/// Sends one request, such as `GET /map HTTP/1.1`. The `Host` header defaults to `address`.
pub fn send(address: &str, request_line: &str, headers: &[&str], body: &str) -> Response {
    let host = format!("Host: {address}");
    let host = (!headers.iter().any(|line| line.starts_with("Host:"))).then_some(host.as_str());
    let headers: String = headers.iter().copied().chain(host).flat_map(|line| [line, "\r\n"]).collect();
    let length = body.len();
    let request = format!("{request_line}\r\n{headers}Connection: close\r\nContent-Length: {length}\r\n\r\n{body}");
    let exchange = || -> std::io::Result<String> {
        let mut stream = TcpStream::connect(address)?;
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.write_all(request.as_bytes())?;
        let mut text = String::new();
        stream.read_to_string(&mut text)?;
        Ok(text)
    };
    Response::parse(&exchange().unwrap_or_else(|error| panic!("{request_line} at {address}: {error}")))
}
