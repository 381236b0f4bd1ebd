//! Sends malicious input to every port, and checks that the daemon survives and keeps serving.

mod requests;

use std::io::{ErrorKind, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::time::Duration;

use eggs_proto::errors::{CrossdirError, RegistryError, ServiceError as _, ShardError};
use eggs_proto::limits::{MESSAGE_BYTES_MAX, PROTOCOL_VERSION};
use eggs_proto::pb;
use eggs_tests::{
    Connection, Ctl, Daemons, Frame, Process, TOO_LONG, Up, answer_bytes, bytes, get, grpc_message, rng,
    runtime, scratch, seed, send_raw,
};
use prost::Message;
use rand::{Rng as _, RngExt as _};
use requests::Requests;

const PATIENCE: Duration = Duration::from_secs(10);
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
pub const SHARD: &str = "/eggs.v1.ShardService/Call";
pub const STEPS: &str = "/eggs.v1.StepService/Call";
pub const CROSSDIR: &str = "/eggs.v1.CrossdirService/Call";
pub const REGISTRY: &str = "/eggs.v1.RegistryService/Call";
pub const BLOCKS: [&str; 9] = [
    "/eggs.v1.BlockService/Write",
    "/eggs.v1.BlockService/Fetch",
    "/eggs.v1.BlockService/Erase",
    "/eggs.v1.BlockService/WriteMany",
    "/eggs.v1.BlockService/FetchMany",
    "/eggs.v1.BlockService/Check",
    "/eggs.v1.BlockService/Stats",
    "/eggs.v1.BlockCalls/OpenWrites",
    "/eggs.v1.BlockSpans/WriteSpan",
];
/// Limit on a daemon's peak memory, however much data is announced or sent.
const MEMORY_MAX_KIB: u64 = 1 << 20;

/// The address under test and the process that listens on it.
#[derive(Debug, Clone, Copy)]
pub struct Target {
    address: SocketAddr,
    process: u32,
}

pub fn target(address: SocketAddr, process: &Process) -> Target {
    Target { address, process: process.id() }
}

/// Asserts that the process still responds and that its memory has stayed within the limit.
pub fn assert_lives(target: Target, after: &str) {
    assert_eq!(get(target.address, "/healthz").status, 200, "after {after}");
    let status = std::fs::read_to_string(format!("/proc/{}/status", target.process)).expect("it lives");
    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).expect("peak of memory");
    let peak: u64 = peak.trim().trim_end_matches("kB").trim().parse().expect("KiB");
    assert!(peak < MEMORY_MAX_KIB, "{peak} KiB after {after}");
}

/// Asserts that basic file operations still work.
fn assert_serves(ctl: &Ctl, round: &str) {
    let path = |name: &str| format!("/{name}-{round}");
    // One of the random requests may have set a valid quota.
    let _ = ctl.run(["quota", "remove", "/"]);
    ctl.ok(&format!("mkdir {}", path("served")));
    ctl.run_with(["put", "-", &path("large")], &bytes(1_000_000, 5)).ok();
    assert!(ctl.ok(&format!("cat {}", path("large"))).stdout == bytes(1_000_000, 5));
    ctl.ok(&format!("mv {0} {1}", path("large"), path("served")));
    assert_eq!(ctl.names(&path("served")), [format!("large-{round}")]);
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    Frame { kind, flags, stream, payload: payload.to_vec() }.bytes()
}

/// Returns named malformed byte sequences, each to be sent on its own connection.
pub fn garbage() -> Vec<(String, Vec<u8>)> {
    let mut rng = rng("garbage");
    let mut random = |length: usize| {
        let mut bytes = vec![0; length];
        rng.fill_bytes(&mut bytes);
        bytes
    };
    let mut all: Vec<(String, Vec<u8>)> = Vec::new();
    let mut add = |name: &str, bytes: Vec<u8>| all.push((name.to_owned(), bytes));
    for length in [0, 1, 9, 24, 1000, 100_000] {
        add(&format!("{length} random bytes"), random(length));
    }
    for length in [1, 3, 10, 23] {
        add(&format!("{length} bytes of the preface"), PREFACE[..length].to_vec());
    }
    add("the preface and silence", PREFACE.to_vec());
    add("the preface and random bytes", [PREFACE, &random(5000)].concat());
    add("a frame of 16 MiB announced", [PREFACE, &[0xff, 0xff, 0xff, 0, 0, 0, 0, 0, 1]].concat());
    let settings = frame(4, 0, 0, &[]);
    let hello = [PREFACE, &settings].concat();
    let after = |bytes: Vec<u8>| [hello.clone(), bytes].concat();
    add("settings on a stream", [PREFACE, &frame(4, 0, 3, &[])].concat());
    add("settings of 7 bytes", [PREFACE, &frame(4, 0, 0, &[0; 7])].concat());
    add("a window too large", [PREFACE, &frame(4, 0, 0, &[0, 4, 0xff, 0xff, 0xff, 0xff])].concat());
    add("data on stream 0", after(frame(0, 0, 0, b"data")));
    add("data on no stream", after(frame(0, 0, 99, b"data")));
    add("headers that are none", after(frame(1, 5, 1, &random(200))));
    add("headers on an even stream", after(frame(1, 5, 2, &[0x82])));
    add("padding longer than the frame", after(frame(0, 8, 1, &[0xff, 1, 2])));
    add("windows that overflow", after(frame(8, 0, 0, &[0x7f, 0xff, 0xff, 0xff]).repeat(3)));
    add("a window of nothing", after(frame(8, 0, 0, &[0; 4])));
    add("pushed promises", after(frame(5, 4, 1, &[0, 0, 0, 2, 0x82])));
    add("unknown frames", after(frame(0x77, 0xff, 5, &random(100)).repeat(1000)));
    add("endless settings", after(settings.repeat(20_000)));
    add("endless pings", after(frame(6, 0, 0, &[7; 8]).repeat(20_000)));
    add(
        "endless continuations",
        after([frame(1, 0, 1, &[0x82]), frame(9, 0, 1, &[0; 1000]).repeat(2000)].concat()),
    );
    add("priority of itself", after(frame(2, 0, 1, &[0, 0, 0, 1, 0]).repeat(1000)));
    add("streams opened and reset", {
        let request = |n: u32| {
            [
                frame(1, 4, 1 + 2 * n, &[0x83, 0x86, 0x84, 0x41, 1, b'x']),
                frame(3, 0, 1 + 2 * n, &[0, 0, 0, 8]),
            ]
        };
        after((0..3000).flat_map(request).flatten().collect())
    });
    let lines = |text: &str| text.replace('\n', "\r\n").into_bytes();
    add("no method", lines(" / HTTP/1.1\n\n"));
    add("no version", lines("GET /\n\n"));
    add("a version to come", lines("GET / HTTP/9.9\n\n"));
    add("a long path", lines(&format!("GET /{} HTTP/1.1\nhost: x\n\n", "a".repeat(200_000))));
    add("a long header", lines(&format!("GET / HTTP/1.1\nhost: x\nx: {}\n\n", "a".repeat(200_000))));
    add("many headers", lines(&format!("GET / HTTP/1.1\n{}\n", "x: y\n".repeat(10_000))));
    add("a negative length", lines("POST / HTTP/1.1\nhost: x\ncontent-length: -1\n\n"));
    add("two lengths", lines("POST / HTTP/1.1\nhost: x\ncontent-length: 1\ncontent-length: 2\n\nab"));
    add("a length never sent", lines("POST / HTTP/1.1\nhost: x\ncontent-length: 99999999999\n\nab"));
    add(
        "chunks that are none",
        lines("POST / HTTP/1.1\nhost: x\ntransfer-encoding: chunked\n\nzz\nfffffffffffffffff\n"),
    );
    add(
        "odd paths",
        lines("GET /../../etc/passwd HTTP/1.1\nhost: x\n\nGET /%00%ff%2e%2e HTTP/1.1\nhost: x\n\n"),
    );
    add(
        "gRPC over HTTP/1",
        lines(&format!(
            "POST {SHARD} HTTP/1.1\nhost: x\ncontent-type: application/grpc\ncontent-length: 5\n\n\0\0\0\0\0"
        )),
    );
    add("TLS", [&[0x16, 3, 1, 2, 0, 1, 0, 1, 0xfc, 3, 3][..], &random(500)].concat());
    all
}

fn throw_garbage(target: Target) {
    let all = garbage();
    // Send on eight connections at a time.
    for some in all.chunks(8) {
        std::thread::scope(|scope| {
            for (_, bytes) in some {
                scope.spawn(move || send_raw(target.address, bytes, Duration::from_secs(3)));
            }
        });
        let names: Vec<&str> = some.iter().map(|(name, _)| name.as_str()).collect();
        assert_lives(target, &names.join(", "));
    }
}

/// Returns malformed gRPC request bodies.
fn bodies(path: &str) -> Vec<(String, Vec<u8>)> {
    let mut rng = rng(path);
    let mut random = |length: usize| {
        let mut bytes = vec![0; length];
        rng.fill_bytes(&mut bytes);
        bytes
    };
    let good = pb::ShardRequest { header: Some(pb::RequestHeader::default()), ..Default::default() };
    let good = grpc_message(&good.encode_to_vec());
    let mut all: Vec<(String, Vec<u8>)> = Vec::new();
    let mut add = |name: &str, bytes: Vec<u8>| all.push((name.to_owned(), bytes));
    add("no body", Vec::new());
    add("an empty message", grpc_message(&[]));
    add("half a prefix", vec![0, 0, 0]);
    add("4 GiB announced", vec![0, 0xff, 0xff, 0xff, 0xff, 1, 2, 3]);
    add("2 GiB announced", vec![0, 0x7f, 0xff, 0xff, 0xff]);
    add("more announced than sent", vec![0, 0, 0, 1, 0, 1, 2, 3]);
    add("more sent than announced", [&good[..], b"more"].concat());
    add("compressed, says the flag", [&[1][..], &good[1..]].concat());
    add("a flag nobody knows", [&[0xff][..], &good[1..]].concat());
    add("two messages", good.repeat(2));
    add("a thousand messages", good.repeat(1000));
    add("a message too large", grpc_message(&vec![0; MESSAGE_BYTES_MAX + 1]));
    add("a field too large", grpc_message(&[0x0a, 0xff, 0xff, 0xff, 0xff, 0x0f, 1]));
    add("an endless number", grpc_message(&[0xff; 100]));
    add("field number 0", grpc_message(&[0x00, 0x00]));
    add("groups in groups", grpc_message(&[0x0b; 100_000]));
    add("messages in messages", {
        let mut nested = Vec::new();
        for _ in 0..2000 {
            let mut outer = vec![0x0a];
            prost::encoding::encode_varint(nested.len() as u64, &mut outer);
            outer.extend(&nested);
            nested = outer;
        }
        grpc_message(&nested)
    });
    for length in [1, 10, 100, 10_000, 1_000_000] {
        add(&format!("{length} random bytes"), grpc_message(&random(length)));
    }
    for length in 0..good.len() {
        add(&format!("{length} bytes of a good one"), good[..length].to_vec());
    }
    all
}

/// Sends each malformed body, reconnecting whenever the previous one broke the connection.
pub fn throw_bodies(target: Target, path: &str) {
    let mut connection = Connection::open(target.address);
    for (name, body) in bodies(path) {
        let started = std::time::Instant::now();
        let stream = connection.post(path, &body);
        let answered = stream.and_then(|stream| connection.answer(stream, PATIENCE));
        if answered.is_none() {
            connection = Connection::open(target.address);
        }
        if started.elapsed() > Duration::from_millis(500) {
            println!("{name} to {path}: {:?}, answered: {}", started.elapsed(), answered.is_some());
        }
        assert_lives(target, &format!("{name} to {path}"));
    }
    // Send one incomplete request that is reset, and one that is abandoned.
    for cut in [true, false] {
        let mut connection = Connection::open(target.address);
        let stream = connection.begin(path).expect("a stream");
        connection.send(&frame(0, 0, stream, &[0, 0, 0]));
        if cut {
            connection.send(&frame(3, 0, stream, &[0, 0, 0, 8]));
        }
    }
    assert_lives(target, path);
}

/// Sends a request and reads its answer.
fn call<R: Message + Default>(connection: &mut Connection, path: &str, request: &impl Message) -> R {
    call_with(connection, path, &request.encode_to_vec())
}

/// Sends an already encoded request and reads its reply.
fn call_with<R: Message + Default>(connection: &mut Connection, path: &str, request: &[u8]) -> R {
    let stream = connection.post(path, &grpc_message(request)).expect("sent");
    let answer = connection.answer(stream, TOO_LONG).expect("an answer");
    let message = answer_bytes(&answer).unwrap_or_else(|| panic!("{path}: no message in {answer:?}"));
    R::decode(message).expect("a reply")
}

/// Identifiers of the cluster under test.
#[derive(Debug, Clone)]
struct TargetClusterIds {
    cluster: Vec<u8>,
    services: Vec<u64>,
}

fn known(ctl_address: SocketAddr) -> TargetClusterIds {
    runtime().block_on(async {
        let options = eggs_client::Options::new(ctl_address.to_string());
        let client = eggs_client::Client::connect(options).await.expect("connect");
        let map = client.cluster_map().await.expect("map");
        let services = map.block_services.iter().map(|service| service.id).collect();
        TargetClusterIds { cluster: client.cluster_id().0.to_vec(), services }
    })
}

/// Sends random well-formed requests. Each must get a reply, and a rejection must come as an error message.
fn throw_requests(target: Target, paths: &[&str], known: &TargetClusterIds, count: usize) {
    let mut requests = Requests { rng: rng(&format!("requests {paths:?}")), cluster: known.cluster.clone() };
    let mut connection = Connection::open(target.address);
    for n in 0..count {
        let path = paths[n % paths.len()];
        let message = match path {
            SHARD => vec![requests.shard().encode_to_vec()],
            CROSSDIR => vec![requests.crossdir().encode_to_vec()],
            REGISTRY => vec![requests.registry().encode_to_vec()],
            path => requests.block(path, &known.services),
        };
        let body: Vec<u8> = message.iter().flat_map(|message| grpc_message(message)).collect();
        let answer = connection.post(path, &body).and_then(|stream| connection.answer(stream, TOO_LONG));
        // A stream may be reset if the reply is sent before the request ends, or if the request is far too
        // large.
        let too_large = body.len() > MESSAGE_BYTES_MAX;
        if answer.is_none() {
            connection = Connection::open(target.address);
        }
        let message = answer.as_deref().and_then(answer_bytes);
        let what = format!("request {n} of {} bytes to {path}", body.len());
        match path {
            SHARD | CROSSDIR | REGISTRY => assert!(message.is_some() || too_large, "{what}: {answer:?}"),
            path => assert!(
                answer.is_some() || [BLOCKS[0], BLOCKS[7], BLOCKS[8]].contains(&path),
                "{what}: no answer"
            ),
        }
    }
    assert_lives(target, &format!("{count} requests to {paths:?}"));
}

/// Opens random store-to-store streams. They lack the secret, so each must be closed, most with a reason.
fn throw_streams(target: Target, known: &TargetClusterIds, count: usize) {
    let mut requests = Requests { rng: rng("streams"), cluster: known.cluster.clone() };
    let mut farewells = 0;
    for n in 0..count {
        let mut stream = TcpStream::connect(target.address).expect("connect");
        stream.set_read_timeout(Some(TOO_LONG)).expect("timeout");
        // The server may close the stream before everything is sent.
        let _ = stream.write_all(&requests.peer());
        let _ = stream.shutdown(Shutdown::Write);
        let mut answer = Vec::new();
        match stream.read_to_end(&mut answer) {
            Err(error) if error.kind() != ErrorKind::ConnectionReset => panic!("stream {n}: {error}"),
            _ => farewells += usize::from(!answer.is_empty()),
        }
    }
    assert!(farewells > count / 4, "{farewells} farewells to {count} streams");
    assert_lives(target, &format!("{count} streams"));
}

/// Checks that a request with a single defect gets the matching error.
fn wrong_in_one_way(shard: SocketAddr, crossdir: SocketAddr, registry: SocketAddr, known: &TargetClusterIds) {
    let header = pb::RequestHeader {
        version: PROTOCOL_VERSION,
        cluster_id: known.cluster.clone().into(),
        ..pb::RequestHeader::default()
    };
    let headers = [
        ("no header", None),
        ("another version", Some(pb::RequestHeader { version: 999, ..header.clone() })),
        ("another cluster", Some(pb::RequestHeader { cluster_id: vec![7; 16].into(), ..header.clone() })),
        ("half a cluster id", Some(pb::RequestHeader { cluster_id: vec![7; 8].into(), ..header.clone() })),
        ("a clock ahead", Some(pb::RequestHeader { time: u64::MAX, ..header.clone() })),
    ];
    let shard_codes = [
        ShardError::Malformed,
        ShardError::UnsupportedVersion,
        ShardError::WrongCluster,
        ShardError::WrongCluster,
        ShardError::ClockAhead,
    ];
    let crossdir_codes = [
        CrossdirError::Malformed,
        CrossdirError::UnsupportedVersion,
        CrossdirError::WrongCluster,
        CrossdirError::WrongCluster,
        CrossdirError::ClockAhead,
    ];
    let mut shards = Connection::open(shard);
    let mut coordinator = Connection::open(crossdir);
    let stat = |shard, header: Option<pb::RequestHeader>| pb::ShardRequest {
        header,
        shard,
        op: Some(pb::shard_request::Op::Stat(pb::Stat { inode: eggs_proto::InodeId::ROOT.0, at: 0 })),
        share: None,
    };
    let mut refused_by_shard = |request: pb::ShardRequest, code: ShardError, why: &str| {
        let reply: pb::ShardReply = call(&mut shards, SHARD, &request);
        let Some(pb::shard_reply::Result::Error(error)) = reply.result else { panic!("{why}: {reply:?}") };
        assert_eq!(ShardError::from_code(error.code), Some(code), "{why}: {error:?}");
        assert!(!error.message.is_empty());
    };
    for ((why, header), code) in headers.iter().zip(shard_codes) {
        refused_by_shard(stat(1, header.clone()), code, why);
    }
    for number in [256, 257, u32::MAX] {
        refused_by_shard(stat(number, Some(header.clone())), ShardError::Malformed, "no such shard");
    }
    let nothing = pb::ShardRequest { header: Some(header.clone()), shard: 1, op: None, share: None };
    refused_by_shard(nothing, ShardError::Malformed, "no operation");
    for ((why, header), code) in headers.iter().zip(crossdir_codes) {
        let op = pb::crossdir_request::Op::ListTransactions(pb::ListTransactions {});
        let request = pb::CrossdirRequest { header: header.clone(), op: Some(op), placing: 0 };
        let reply: pb::CrossdirReply = call(&mut coordinator, CROSSDIR, &request);
        let Some(pb::crossdir_reply::Result::Error(error)) = reply.result else { panic!("{why}: {reply:?}") };
        assert_eq!(CrossdirError::from_code(error.code), Some(code), "{why}: {error:?}");
    }
    // The registry must not reveal the disks' keys to a caller without the secret.
    let mut registry = Connection::open(registry);
    let op = pb::registry_request::Op::Map(pb::ClusterMap {
        with_keys: true,
        known_version: 0,
        ..Default::default()
    });
    let request = pb::RegistryRequest { header: Some(header), op: Some(op) };
    let reply: pb::RegistryReply = call(&mut registry, REGISTRY, &request);
    if let Some(pb::registry_reply::Result::Map(map)) = reply.result {
        assert!(map.block_services.iter().all(|service| service.key.is_empty()));
    }
}

/// Protobuf field numbers of the operations of the shards, the coordinator, the registry, and shard writes,
/// in that order.
type Operations = [&'static [u32]; 4];
/// Operations that anyone may request in an open cluster. All others need the cluster secret.
const OPEN: Operations = [
    &[3, 4, 5, 6, 7, 8, 9, 11, 15, 16, 80, 81, 82, 90, 91, 92, 180, 181, 182, 320, 750],
    &[2, 3, 4, 5, 6, 20, 21, 40, 41],
    &[2, 3, 4, 15, 16, 17, 19, 20, 170, 172, 174, 175, 176, 190, 191, 192, 193, 194, 220, 235, 435, 436, 437],
    &[
        1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 31, 40, 41, 60, 61, 62, 63, 71, 80, 81, 82, 83, 90,
        91, 92, 94, 95, 96, 110, 111, 150, 151, 153, 170, 180, 320, 321, 520, 521, 522,
    ],
];
/// Operations that the local user who runs a closed cluster may request: all except the daemon-only ones.
const CLOSED: Operations = [
    OPEN[0],
    OPEN[1],
    &[
        2, 3, 4, 5, 9, 10, 13, 14, 15, 16, 17, 18, 19, 20, 22, 23, 24, 25, 27, 170, 171, 172, 173, 174, 175,
        176, 190, 191, 192, 193, 194, 200, 201, 204, 205, 206, 220, 235, 281, 300, 301, 431, 433, 434, 435,
        436, 437, 600, 700,
    ],
    OPEN[3],
];
/// The registry's `GetPass` and `Join`. Anyone may request them, but the requests in this test carry no login
/// or invitation.
const ADMISSION_OPERATIONS: [u32; 2] = [21, 26];

/// Encodes the request with an empty operation of that number. Returns `None` if no such operation exists.
fn with_operation<M: Message + Default>(
    request: &M,
    number: u32,
    is_known: impl Fn(M) -> bool,
) -> Option<Vec<u8>> {
    let mut bytes = request.encode_to_vec();
    prost::encoding::encode_key(number, prost::encoding::WireType::LengthDelimited, &mut bytes);
    bytes.push(0);
    M::decode(&bytes[..]).is_ok_and(is_known).then_some(bytes)
}

/// Sends every operation without the secret and with a wrong one. Asserts that all are refused except those
/// in `allowed`.
fn without_secret(
    [shard, crossdir, registry]: [SocketAddr; 3],
    known: &TargetClusterIds,
    allowed: &Operations,
) {
    let [mut shards, mut coordinator, mut registry] = [shard, crossdir, registry].map(Connection::open);
    for secret in [&b""[..], &[1; 32], &[0; 4096]] {
        let header = Some(pb::RequestHeader {
            version: PROTOCOL_VERSION,
            cluster_id: known.cluster.clone().into(),
            secret: secret.to_vec().into(),
            ..pb::RequestHeader::default()
        });
        let refused = |code: Option<u32>, unauthorized: u32| code == Some(unauthorized);
        let mut found = [const { Vec::new() }; 4];
        for number in 1..=1000 {
            let request = pb::ShardRequest { header: header.clone(), shard: 1, op: None, share: None };
            let is_known = |request: pb::ShardRequest| {
                !matches!(request.op, None | Some(pb::shard_request::Op::Write(_)))
            };
            let mut of_shard = |bytes: &[u8]| {
                let reply: pb::ShardReply = call_with(&mut shards, SHARD, bytes);
                match reply.result.expect("a result") {
                    pb::shard_reply::Result::Error(error) => Some(error.code),
                    pb::shard_reply::Result::Write(write) => match write.results[0].result.clone() {
                        Some(pb::write_result::Result::Error(error)) => Some(error.code),
                        _ => None,
                    },
                    _ => None,
                }
            };
            if let Some(bytes) = with_operation(&request, number, is_known) {
                found[0]
                    .extend((!refused(of_shard(&bytes), ShardError::Unauthorized.code())).then_some(number));
            }
            if let Some(op) = with_operation(&pb::WriteOp::default(), number, |op| op.op.is_some()) {
                let write = pb::Write {
                    ops: vec![pb::WriteOp::decode(&op[..]).expect("an operation")],
                    ..Default::default()
                };
                let op = Some(pb::shard_request::Op::Write(write));
                let bytes = pb::ShardRequest { op, ..request }.encode_to_vec();
                found[3]
                    .extend((!refused(of_shard(&bytes), ShardError::Unauthorized.code())).then_some(number));
            }
            let request = pb::CrossdirRequest { header: header.clone(), op: None, placing: 0 };
            if let Some(bytes) = with_operation(&request, number, |request| request.op.is_some()) {
                let reply: pb::CrossdirReply = call_with(&mut coordinator, CROSSDIR, &bytes);
                let code = match reply.result {
                    Some(pb::crossdir_reply::Result::Error(error)) => Some(error.code),
                    _ => None,
                };
                found[1].extend((!refused(code, CrossdirError::Unauthorized.code())).then_some(number));
            }
            let request = pb::RegistryRequest { header: header.clone(), op: None };
            let is_known = |request: pb::RegistryRequest| {
                request.op.is_some() && !ADMISSION_OPERATIONS.contains(&number)
            };
            if let Some(bytes) = with_operation(&request, number, is_known) {
                let reply: pb::RegistryReply = call_with(&mut registry, REGISTRY, &bytes);
                let code = match reply.result {
                    Some(pb::registry_reply::Result::Error(error)) => Some(error.code),
                    _ => None,
                };
                found[2].extend((!refused(code, RegistryError::Unauthorized.code())).then_some(number));
            }
        }
        assert_eq!(found.each_ref().map(Vec::as_slice), *allowed, "with a secret of {} bytes", secret.len());
    }
}

/// Opens connections that send nothing or only part of the preface, and then stay open.
fn idlers(address: SocketAddr) -> Vec<TcpStream> {
    let mut rng = rng("idlers");
    let mut open = Vec::new();
    for _ in 0..200 {
        let mut stream = TcpStream::connect_timeout(&address, PATIENCE).expect("connect");
        let half = rng.random_range(0..PREFACE.len());
        stream.write_all(&PREFACE[..half]).expect("send");
        open.push(stream);
    }
    open
}

#[test]
fn single_process_cluster_survives_hostile_input() {
    seed();
    let folder = scratch();
    let mut up = Up::start(&folder.path().join("data"));
    let ctl = up.ctl();
    let target = target(up.address(), up.process());
    let known = known(up.address());
    let idle = idlers(target.address);
    throw_garbage(target);
    assert_serves(&ctl, "garbage");
    std::thread::scope(|scope| {
        for path in [SHARD, STEPS, CROSSDIR, REGISTRY].iter().chain(&BLOCKS) {
            scope.spawn(move || throw_bodies(target, path));
        }
        scope.spawn(move || throw_bodies(target, "/eggs.v1.NoService/Call"));
    });
    assert_serves(&ctl, "bodies");
    wrong_in_one_way(target.address, target.address, target.address, &known);
    without_secret([target.address; 3], &known, &CLOSED);
    std::thread::scope(|scope| {
        let known = &known;
        scope.spawn(move || throw_requests(target, &[SHARD], known, 1500));
        scope.spawn(move || throw_requests(target, &[CROSSDIR], known, 400));
        scope.spawn(move || throw_requests(target, &[REGISTRY], known, 400));
        scope.spawn(move || throw_requests(target, &BLOCKS, known, 800));
        scope.spawn(move || throw_streams(target, known, 400));
    });
    assert_serves(&ctl, "requests");
    drop(idle);
    let report = ctl.assert_clean();
    println!("{report}");
    assert!(up.process().is_running());
    let data = up.data().to_owned();
    up.kill();
    // The hostile writes are now in the log, which must still replay.
    let up = Up::start(&data);
    up.ctl().assert_clean();
    assert_serves(&up.ctl(), "restart");
    up.stop();
}

#[test]
fn every_daemon_survives_hostile_input() {
    seed();
    let folder = scratch();
    let mut daemons = Daemons::start(folder.path());
    let ctl = daemons.ctl();
    let known = known(daemons.shuckle());
    let mut targets = Vec::new();
    for name in Daemons::names() {
        let address = daemons.address(name);
        targets.push((name, target(address, daemons.process(name))));
    }
    std::thread::scope(|scope| {
        let known = &known;
        for (name, target) in &targets {
            scope.spawn(move || {
                throw_garbage(*target);
                let paths: &[&str] = match *name {
                    "shuckle" => &[REGISTRY],
                    "shard" => &[SHARD],
                    "crossdir" => &[CROSSDIR],
                    _ => &BLOCKS,
                };
                for path in paths {
                    throw_bodies(*target, path);
                }
                throw_requests(*target, paths, known, 300);
                throw_streams(*target, known, 100);
            });
        }
    });
    let [shard, crossdir] = ["shard", "crossdir"].map(|name| daemons.address(name));
    wrong_in_one_way(shard, crossdir, daemons.shuckle(), &known);
    without_secret([shard, crossdir, daemons.shuckle()], &known, &OPEN);
    for name in Daemons::names() {
        assert!(daemons.process(name).is_running(), "{name}");
    }
    daemons.wait_until_healthy();
    assert_serves(&ctl, "daemons");
    ctl.assert_clean();
}
