//! Runs the `requests` target without a fuzzer: the seeds, then seeded mutations and random messages from the schema.
//!
//! `INPUTS` sets the number of generated inputs, and `SEED` seeds their RNG.

use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;
use std::sync::Mutex;
use std::time::Duration;

use detcd_io::entropy::Entropy;
use detcd_proto::schema::{Kind, METHODS, Message};
use detcd_tests::seeds::seeds;
use prost::encoding::{WireType, encode_key, encode_varint};

use super::wire::{END_HEADERS, HEADERS as HEADERS_FRAME, PREFACE, SETTINGS, find, frame};
use super::{Members, TIMEOUT};

/// Text expected in the response to each seed. It shows that the seed reaches its handler.
const EXPECTED: [(&str, &str); 12] = [
    ("debug-vars", "raft.status"),
    ("gateway-authenticate", "\"token\""),
    ("gateway-range-denied", "user name is empty"),
    ("gateway-txn", "response_range"),
    ("gateway-watch", "\"events\""),
    ("grpc-range", "seed-value"),
    ("http2-health", "\"health\":\"true\""),
    ("metrics-scrape", "etcd_server_has_leader"),
    ("metrics-status-page", "Healthy: there is a leader"),
    ("raw-chunked", "user name is empty"),
    ("readyz", "linearizable_read ok"),
    ("websocket-watch", "\"created\":true"),
];

const NUMBERS: [i64; 12] = [0, 1, 2, 3, 7, -1, -2, 1 << 31, 9_000_000_000, i64::MAX, i64::MAX - 1, i64::MIN];
const STRINGS: [&[u8]; 10] = [b"", b"\0", b"a", b"b", b"a/", b"\xff", b"root", b"user", b"3.6", b"/_detcd/quota/b"];
const TOKENS: [&[u8]; 14] = [
    b"%",
    b"%ff",
    b"\xff",
    "é".as_bytes(),
    b"\n",
    b"/../",
    b"?",
    b"\"",
    b"\\ud800",
    b"-9223372036854775808",
    b"9223372036854775807",
    b"18446744073709551615",
    b"1e999",
    b"[{",
];
const HEADERS: [&str; 12] = [
    "token: a.18446744073709551615",
    "token: é.é",
    "authorization: Bearer a.b.c",
    "hasleader: true",
    "client-api-version: é",
    "grpc-timeout: 99999999H",
    "grpc-timeout: 0n",
    "grpc-encoding: gzip",
    "grpc-encoding: é",
    "grpc-accept-encoding: gzip",
    "grpc-status-details-bin: !",
    "origin: é",
];

/// Panics on the members' threads. The runtime catches them, so without this list they would go unnoticed.
static PANICS: Mutex<Vec<String>> = Mutex::new(Vec::new());

fn record_panics() {
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        // The thread of a test is named by its module path.
        if !std::thread::current().name().is_some_and(|name| name.contains("::") || name == "main") {
            PANICS.lock().unwrap().push(panic.to_string());
        }
        print(panic);
    }));
}

fn assert_no_panic(input: &[u8]) {
    let panics = PANICS.lock().unwrap().clone();
    assert!(panics.is_empty(), "{panics:?} at or shortly before the input\n{}", input.escape_ascii());
}

fn pick<'a, T>(rng: &mut Entropy, all: &'a [T]) -> &'a T {
    &all[rng.draw(0, all.len() as u64 - 1) as usize]
}

/// A well-formed message with boundary values.
fn random_message(rng: &mut Entropy, message: &Message, depth: u32) -> Vec<u8> {
    let mut bytes = Vec::new();
    for field in message.fields {
        let count = match field.name {
            // Most requests are rejected early without a key, or with one of these options.
            "key" | "name" => 1,
            "ignore_value" | "ignore_lease" | "lease" | "revision" => u64::from(rng.draw(0, 3) == 0),
            _ => rng.draw(0, if field.is_repeated { 2 } else { 1 }),
        };
        for _ in 0..count {
            let payload = match field.kind {
                Kind::Message(_) if depth == 0 => continue,
                Kind::Message(inner) => random_message(rng, inner, depth - 1),
                Kind::Text | Kind::Bytes => pick(rng, &STRINGS).to_vec(),
                kind => {
                    let number = match kind {
                        Kind::Enum(values) if rng.draw(0, 4) > 0 => pick(rng, values).1.into(),
                        _ => *pick(rng, &NUMBERS),
                    };
                    encode_key(field.number, WireType::Varint, &mut bytes);
                    encode_varint(number.cast_unsigned(), &mut bytes);
                    continue;
                }
            };
            encode_key(field.number, WireType::LengthDelimited, &mut bytes);
            encode_varint(payload.len() as u64, &mut bytes);
            bytes.extend(payload);
        }
    }
    bytes
}

fn random_call(rng: &mut Entropy) -> Vec<u8> {
    let method = pick(rng, METHODS);
    let header = if rng.draw(0, 3) == 0 { format!("\n{}", pick(rng, &HEADERS)) } else { String::new() };
    let head = format!("g{}POST {}{header}\n\n", pick(rng, &['o', 'o', 'a']), method.path);
    [head.into_bytes(), random_message(rng, method.input, 4)].concat()
}

/// Mutates the input after the two bytes that select the transport and the member.
fn mutate(rng: &mut Entropy, mut input: Vec<u8>, seeds: &[(String, Vec<u8>)]) -> Vec<u8> {
    for _ in 0..rng.draw(1, 3) {
        let address = rng.draw(2, input.len() as u64) as usize;
        let to = input.len().min(address + *pick(rng, &[0, 0, 1, 1, 4, 30]));
        let replacement = match rng.draw(0, 4) {
            0 => Vec::new(),
            1 => rng.bytes::<1>().to_vec(),
            2 => {
                let other = &pick(rng, seeds).1;
                other.iter().skip(rng.draw(2, other.len() as u64) as usize).take(30).copied().collect()
            }
            _ => pick(rng, &TOKENS).to_vec(),
        };
        input.splice(address..to, replacement);
    }
    input
}

/// Transactions nested `depth` deep, for gRPC and the gateway. Mutation does not reach depths that overflow a stack.
fn nested_txns(member: char, depth: usize) -> [Vec<u8>; 3] {
    let mut reversed = Vec::new();
    // `RequestOp.request_txn` inside `TxnRequest.success`.
    for number in [4, 2].repeat(depth) {
        let mut prefix = Vec::new();
        encode_key(number, WireType::LengthDelimited, &mut prefix);
        encode_varint(reversed.len() as u64, &mut prefix);
        reversed.extend(prefix.iter().rev());
    }
    let grpc = format!("g{member}POST /etcdserverpb.KV/Txn\n\n").into_bytes();
    let json = |open: &str, inner: &str, close: &str| {
        format!("h{member}POST /v3/kv/txn\n\n{}{inner}{}", open.repeat(depth), close.repeat(depth)).into_bytes()
    };
    [
        grpc.into_iter().chain(reversed.into_iter().rev()).collect(),
        json(r#"{"success":[{"request_txn":"#, "{}", "}]}"),
        json(r#"{"unknown":["#, "1", "]}"),
    ]
}

/// Closes connections while the member is still accepting their streams. If a stream leaks, the member cannot stop.
fn close_while_streams_open(members: &Members) {
    let block = b"\x83\x86\x04\x16/etcdserverpb.KV/Range\x41\x01a\x5f\x10application/grpc";
    let (mut preface, mut streams) = (PREFACE.to_vec(), Vec::new());
    frame(&mut preface, SETTINGS, 0, 0, &[]);
    (0..100).for_each(|stream| frame(&mut streams, HEADERS_FRAME, END_HEADERS, 2 * stream + 1, block));
    for round in 0..100 {
        let mut socket = UnixStream::connect(members.guarded.directory.join("client")).unwrap();
        socket.write_all(&preface).unwrap();
        socket.read_exact(&mut [0; 9]).unwrap();
        socket.write_all(&streams).unwrap();
        std::thread::sleep(Duration::from_micros(round * 200));
    }
}

#[test]
fn no_unauthenticated_request_panics_or_stops_a_member() {
    let setting = |name, default| std::env::var(name).map_or(default, |text| text.parse::<u64>().unwrap());
    record_panics();
    let (members, seeds) = (Members::start(), seeds("requests"));
    members.open.post("/v3/kv/put", r#"{"key":"c2VlZA==","value":"c2VlZC12YWx1ZQ=="}"#);
    for (name, expected) in EXPECTED {
        let (_, input) = seeds.iter().find(|(known, _)| known == name).unwrap();
        let has_expected = |response: &[u8]| find(response, expected.as_bytes()).is_some();
        let response = members.send(input, TIMEOUT, has_expected);
        assert!(has_expected(&response), "{name}: {}", response.escape_ascii());
    }
    for (_, input) in &seeds {
        members.fuzz(input);
        assert_no_panic(input);
    }
    for depth in [30, 49, 127, 1_000, 10_000] {
        for input in ['a', 'o'].into_iter().flat_map(|member| nested_txns(member, depth)) {
            assert!(!members.send(&input, TIMEOUT, |_| false).is_empty());
            assert_no_panic(&input[..100]);
        }
    }
    close_while_streams_open(&members);
    let rng = &mut Entropy::seeded(setting("SEED", 1));
    for _ in 0..setting("INPUTS", 1_000) {
        let input = match rng.draw(0, 5) {
            0..=2 => random_call(rng),
            kind => {
                let original = if kind == 3 { random_call(rng) } else { pick(rng, &seeds).1.clone() };
                mutate(rng, original, &seeds)
            }
        };
        members.fuzz(&input);
        assert_no_panic(&input);
    }
    members.open.post("/v3/kv/range", r#"{"key":"YQ=="}"#);
    members.guarded.post("/v3/auth/authenticate", r#"{"name":"user","password":"password"}"#);
    drop(members);
    assert_no_panic(b"the shutdown");
}
