//! Responses of proxies and ingresses. No error contains their text, which may repeat a password.

use std::io;

use http::StatusCode;
use tokio::io::AsyncReadExt;

use super::tcp::Stream;

/// Maximum size of the heads of a response and its interim responses, in bytes.
const MAX_SIZE: usize = 64 * 1024;
const MAX_HEADERS: usize = 124;

pub(super) struct Response {
    pub(super) status: StatusCode,
    headers: Vec<(String, String)>,
    /// Data that has arrived after the head.
    pub(super) rest: Vec<u8>,
}

impl Response {
    /// Reads the head of a response in HTTP/1.0 or 1.1, and skips interim ones (RFC 9110, section 15.2).
    pub(super) async fn read(stream: &mut Stream) -> io::Result<Self> {
        let malformed = || io::Error::other("the response is not HTTP");
        let mut bytes = Vec::with_capacity(MAX_SIZE);
        let mut start = 0;
        loop {
            let mut headers = [httparse::EMPTY_HEADER; MAX_HEADERS];
            let mut head = httparse::Response::new(&mut headers);
            if let httparse::Status::Complete(size) = head.parse(&bytes[start..]).map_err(|_| malformed())? {
                let status = StatusCode::from_u16(head.code.unwrap_or(0)).map_err(|_| malformed())?;
                start += size;
                if !status.is_informational() || status == StatusCode::SWITCHING_PROTOCOLS {
                    let headers =
                        head.headers.iter().map(|it| (it.name.to_owned(), String::from_utf8_lossy(it.value).into()));
                    return Ok(Self { status, headers: headers.collect(), rest: bytes[start..].to_vec() });
                }
            } else if bytes.len() >= MAX_SIZE {
                return Err(malformed());
            } else if stream.read_buf(&mut bytes).await? == 0 {
                return Err(io::Error::other("the connection was closed without a response"));
            }
        }
    }

    /// Returns the elements of all headers with this name.
    pub(super) fn list(&self, name: &str) -> impl Iterator<Item = &str> {
        let headers = self.headers.iter().filter(move |(other, _)| other.eq_ignore_ascii_case(name));
        headers.flat_map(|(_, value)| value.split(',')).map(str::trim)
    }
}
