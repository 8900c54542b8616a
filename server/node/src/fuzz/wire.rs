//! Turns a fuzz input into the bytes of one connection.
//!
//! The first byte selects the [`Transport`]. If the second is `o`, the input targets the member without authentication.
//! Raw transports send the rest unchanged. For the others the rest is a request, and this module adds the framing that
//! random bytes would rarely get right:
//!
//! ```text
//! hoPOST /v3/kv/range
//! grpc-timeout: 1S
//!
//! {"key":"YQ=="}
//! ```

pub(super) const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const DATA: u8 = 0;
pub(super) const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
pub(super) const SETTINGS: u8 = 4;
const GOAWAY: u8 = 7;
const END_STREAM: u8 = 1;
pub(super) const END_HEADERS: u8 = 4;
const FRAME_BYTES_MAX: usize = 16 << 10;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Transport {
    /// Any bytes to the client port.
    Raw,
    /// Any bytes to the metrics port.
    Metrics,
    /// An HTTP/1.1 request.
    Http1,
    /// An HTTP/2 request.
    Http2,
    /// An HTTP/2 request whose body gets a gRPC content type and message prefix.
    Grpc,
    /// A WebSocket upgrade, then one text frame for each line of the body.
    WebSocket,
}

const TRANSPORTS: [(u8, Transport); 6] = [
    (b'r', Transport::Raw),
    (b'm', Transport::Metrics),
    (b'h', Transport::Http1),
    (b'2', Transport::Http2),
    (b'g', Transport::Grpc),
    (b'w', Transport::WebSocket),
];

pub(super) struct Input<'a> {
    pub(super) transport: Transport,
    pub(super) wants_open: bool,
    rest: &'a [u8],
}

impl<'a> Input<'a> {
    pub(super) fn parse(bytes: &'a [u8]) -> Option<Self> {
        let [letter, member, rest @ ..] = bytes else { return None };
        let (_, transport) = TRANSPORTS.into_iter().find(|(known, _)| known == letter)?;
        Some(Self { transport, wants_open: *member == b'o', rest })
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let (head, body) = split(self.rest, b"\n\n");
        let (line, headers) = split(head, b"\n");
        let headers: Vec<&[u8]> = headers.split(|byte| *byte == b'\n').filter(|header| !header.is_empty()).collect();
        match self.transport {
            Transport::Raw | Transport::Metrics => self.rest.to_vec(),
            Transport::Http1 => {
                let added = format!("Connection: close\r\nContent-Length: {}", body.len());
                [&http1_head(line, &headers, &added), body].concat()
            }
            Transport::WebSocket => websocket(line, &headers, body),
            Transport::Http2 => http2(line, &headers, body),
            Transport::Grpc => {
                let headers = [&[&b"content-type: application/grpc"[..]], &headers[..]].concat();
                http2(line, &headers, &[&[0][..], &(body.len() as u32).to_be_bytes(), body].concat())
            }
        }
    }

    /// Whether an HTTP/2 response has ended. Other responses end with their connection.
    pub(super) fn is_complete(&self, mut response: &[u8]) -> bool {
        if !matches!(self.transport, Transport::Http2 | Transport::Grpc) {
            return false;
        }
        while let [a, b, c, kind, flags, ..] = *response {
            let Some(rest) = response.get(9 + u32::from_be_bytes([0, a, b, c]) as usize..) else { break };
            if matches!(kind, RST_STREAM | GOAWAY) || matches!(kind, DATA | HEADERS) && flags & END_STREAM != 0 {
                return true;
            }
            response = rest;
        }
        false
    }
}

pub(super) fn find(bytes: &[u8], part: &[u8]) -> Option<usize> {
    bytes.windows(part.len()).position(|window| window == part)
}

fn split<'a>(bytes: &'a [u8], separator: &[u8]) -> (&'a [u8], &'a [u8]) {
    find(bytes, separator).map_or((bytes, &[]), |at| (&bytes[..at], &bytes[at + separator.len()..]))
}

fn http1_head(line: &[u8], headers: &[&[u8]], added: &str) -> Vec<u8> {
    let line = [line, b" HTTP/1.1"].concat();
    [&[&line[..]], headers, &[b"Host: localhost", added.as_bytes(), b"\r\n"]].concat().join(&b"\r\n"[..])
}

fn websocket(line: &[u8], headers: &[&[u8]], body: &[u8]) -> Vec<u8> {
    let upgrade = "Connection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\n\
                   Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==";
    let mut bytes = http1_head(line, headers, upgrade);
    for message in body.split(|byte| *byte == b'\n') {
        let message = &message[..message.len().min(u16::MAX.into())];
        // A final text frame, masked with zeros.
        bytes.extend([0x81, 0x80 | message.len().min(126) as u8]);
        if message.len() >= 126 {
            bytes.extend((message.len() as u16).to_be_bytes());
        }
        bytes.extend([0; 4].iter().chain(message));
    }
    bytes
}

fn http2(line: &[u8], headers: &[&[u8]], body: &[u8]) -> Vec<u8> {
    let (method, path) = split(line, b" ");
    let pseudo: [(&[u8], &[u8]); 4] =
        [(b":method", method), (b":scheme", b"http"), (b":authority", b"localhost"), (b":path", path)];
    let mut block = Vec::new();
    for (name, value) in pseudo.into_iter().chain(headers.iter().map(|header| split(header, b": "))) {
        // An HPACK literal without indexing.
        block.push(0);
        hpack_string(&mut block, name);
        hpack_string(&mut block, value);
    }
    let mut bytes = PREFACE.to_vec();
    frame(&mut bytes, SETTINGS, 0, 0, &[]);
    frame(&mut bytes, HEADERS, END_HEADERS, 1, &block);
    let mut chunks = body.chunks(FRAME_BYTES_MAX);
    let last = chunks.next_back().unwrap_or_default();
    chunks.for_each(|chunk| frame(&mut bytes, DATA, 0, 1, chunk));
    frame(&mut bytes, DATA, END_STREAM, 1, last);
    bytes
}

fn hpack_string(block: &mut Vec<u8>, text: &[u8]) {
    block.push(text.len().min(127) as u8);
    if let Some(rest) = text.len().checked_sub(127) {
        prost::encoding::encode_varint(rest as u64, block);
    }
    block.extend(text);
}

pub(super) fn frame(bytes: &mut Vec<u8>, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
    bytes.extend(&(payload.len() as u32).to_be_bytes()[1..]);
    bytes.extend([kind, flags].iter().chain(&stream.to_be_bytes()).chain(payload));
}
