//! HTTP/2 frames as load balancers and gRPC libraries send them.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use crate::member::TestDir;

const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const END_STREAM_AND_HEADERS: u8 = 5;

struct Client(TcpStream);

impl Client {
    fn connect(port: u16) -> Self {
        let mut client = Self(TcpStream::connect(("127.0.0.1", port)).unwrap());
        client.0.set_read_timeout(Some(Duration::from_secs(30))).unwrap();
        client.0.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").unwrap();
        client.send(SETTINGS, 0, 0, &[]);
        client
    }

    fn send(&mut self, kind: u8, flags: u8, stream: u8, payload: &[u8]) {
        let head = [0, 0, u8::try_from(payload.len()).unwrap(), kind, flags, 0, 0, 0, stream];
        self.0.write_all(&[&head, payload].concat()).unwrap();
    }

    /// The type of the next frame that responds to a request or a ping.
    fn response(&mut self) -> u8 {
        loop {
            let mut head = [0; 9];
            self.0.read_exact(&mut head).unwrap();
            let [_, a, b, kind, ..] = head;
            self.0.read_exact(&mut vec![0; u16::from_be_bytes([a, b]).into()]).unwrap();
            if matches!(kind, HEADERS | RST_STREAM | PING | GOAWAY) {
                return kind;
            }
        }
    }
}

#[tokio::test]
async fn one_connection_carries_valid_invalid_and_empty_authorities() {
    let directory = tempfile::tempdir().unwrap();
    let test_dir = TestDir::new(directory.path());
    let _member = test_dir.start().await;
    let mut client = Client::connect(test_dir.client_port);
    let authorities: [&[u8]; 5] = [b"\x41\x03a:1", b"\x41\x07a:1,b:2", b"\x81", b"\x41\x00", b"\x01\x03a/b"];
    let responses = authorities.into_iter().zip((1..).step_by(2)).map(|(authority, stream)| {
        client.send(HEADERS, END_STREAM_AND_HEADERS, stream, &[b"\x82\x86\x04\x08/version", authority].concat());
        client.response()
    });
    assert_eq!(responses.collect::<Vec<_>>(), [HEADERS; 5]);
}

#[tokio::test]
async fn pings_without_a_stream_need_the_flag_and_the_minimum_interval() {
    for (is_permitted, interval, expected) in [(true, "1ns", PING), (false, "1ns", GOAWAY), (true, "1h", GOAWAY)] {
        let directory = tempfile::tempdir().unwrap();
        let flag = format!("--grpc-keepalive-permit-without-stream={is_permitted}");
        let test_dir = TestDir::new(directory.path()).with_args(&[&flag, "--grpc-keepalive-min-time", interval]);
        let _member = test_dir.start().await;
        let mut client = Client::connect(test_dir.client_port);
        let responses = [(); 4].map(|()| {
            client.send(PING, 0, 0, &[0; 8]);
            client.response()
        });
        assert_eq!(responses, [PING, PING, PING, expected], "{flag} {interval}");
    }
}
