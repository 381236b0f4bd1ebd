//! Tests of the server port with hostile clients and during shutdown.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::Router;
use axum::routing::get;
use eggs_daemon::server::{self, Guest, MAGIC_BYTES, Routes, Streams};
use eggs_daemon::{CancellationToken, Secret, channel, metrics, registry};
use eggs_proto::ClusterId;
use eggs_wire::Socket;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinHandle;

/// Timeout after which a hanging test fails.
const PATIENCE: Duration = Duration::from_secs(60);

struct Running {
    address: SocketAddr,
    stop: CancellationToken,
    served: JoinHandle<()>,
}

/// A stream protocol that echoes its input until end of stream.
struct Echo;

impl Streams for Echo {
    fn magic(&self) -> [u8; MAGIC_BYTES] {
        *b"testecho"
    }

    fn serve(
        &self,
        stream: Socket,
        _: Arc<Guest>,
        _: CancellationToken,
    ) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        Box::pin(async move {
            let (mut read, mut write) = tokio::io::split(stream);
            let _ = tokio::io::copy(&mut read, &mut write).await;
        })
    }
}

fn secret() -> Secret {
    Secret::from_bytes([3; 32])
}

async fn start(router: Router) -> Running {
    let listener = server::bind(eggs_testkit::reserve_port()).await.unwrap();
    let address = listener.local_addr().unwrap();
    let stop = CancellationToken::new();
    let cluster = Arc::new(OnceLock::from(ClusterId([1; 16])));
    let routes = Routes::from(router).with(Arc::new(Echo)).encrypted(&secret(), &cluster, "10.0.0.1:5000");
    let served = tokio::spawn(server::serve(listener, routes, stop.clone()));
    Running { address, stop, served }
}

/// Connects and sends `bytes`. If `end` is true, also shuts down the write side.
fn send(address: SocketAddr, bytes: &[u8], end: bool) -> std::net::TcpStream {
    let mut stream = std::net::TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(PATIENCE)).unwrap();
    let _ = stream.write_all(bytes);
    if end {
        let _ = stream.shutdown(Shutdown::Write);
    }
    stream
}

/// Like [`send`], but returns all bytes received until the connection closes.
fn exchange(address: SocketAddr, bytes: &[u8], end: bool) -> Vec<u8> {
    let mut answer = Vec::new();
    let _ = send(address, bytes, end).read_to_end(&mut answer);
    answer
}

fn page(address: SocketAddr, path: &str) -> String {
    let request = format!("GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n");
    String::from_utf8(exchange(address, request.as_bytes(), false)).unwrap()
}

/// Generates pseudo-random bytes with splitmix64. The bytes only need to be reproducible from the seed, not
/// of high quality.
fn noise(seed: u64, length: usize) -> Vec<u8> {
    let mut state = seed;
    (0..length)
        .map(|_| {
            state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
            let mixed = (state ^ (state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            (mixed >> 56) as u8
        })
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_input_does_not_affect_other_clients() {
    let running = start(metrics::router(|| Ok(()))).await;
    let address = running.address;
    const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    tokio::task::spawn_blocking(move || {
        let mut attacks: Vec<Vec<u8>> = vec![
            Vec::new(),
            b"P".to_vec(),
            PREFACE[..20].to_vec(),
            b"GET / HTTP/1.1\r\nhost".to_vec(),
            b"GET /healthz HTTP/9.9\r\n\r\n".to_vec(),
            [&b"GET / HTTP/1.1\r\nx: "[..], &vec![b'a'; 1 << 20]].concat(),
            [&b"GET /"[..], &vec![b'a'; 1 << 20]].concat(),
            [&b"GET / HTTP/1.1\r\n"[..], &b"a: b\r\n".repeat(100_000)].concat(),
            b"POST / HTTP/1.1\r\ncontent-length: 99999999999999999999\r\n\r\n".to_vec(),
            b"POST / HTTP/1.1\r\ntransfer-encoding: chunked\r\n\r\nffffffffffffffffff\r\n".to_vec(),
            // A SETTINGS frame that claims 16 MiB, a HEADERS frame on stream 0, and a DATA frame on a stream
            // that was never opened.
            [PREFACE, &[0xff, 0xff, 0xff, 4, 0, 0, 0, 0, 0]].concat(),
            [PREFACE, &[0, 0, 0, 4, 0, 0, 0, 0, 0], &[0, 0, 1, 1, 4, 0, 0, 0, 0, 0]].concat(),
            [PREFACE, &[0, 0, 0, 4, 0, 0, 0, 0, 0], &[0, 0, 1, 0, 0, 0, 0, 0, 7, 0]].concat(),
            // Bad TLS input: a truncated record, a record that is too long, and a hello that claims 16 MiB.
            vec![0x16],
            [&[0x16, 3, 1, 0xff, 0xff][..], &vec![1; 1 << 17]].concat(),
            [&[0x16, 3, 1, 0x40, 0, 1, 0xff, 0xff, 0xff][..], &vec![0; 1 << 20]].concat(),
        ];
        for seed in 0..40 {
            attacks.push(noise(seed, 1 + seed as usize * 37));
            attacks.push([&[0x16, 3, 1][..], &noise(seed, 1 + seed as usize * 53)].concat());
            attacks.push([PREFACE, &noise(seed, 100 + seed as usize * 91)].concat());
        }
        std::thread::scope(|scope| {
            for chunk in attacks.chunks(12) {
                scope.spawn(move || {
                    for bytes in chunk {
                        for end in [true, false] {
                            // The port may answer, close the connection or wait for more.
                            let mut stream = send(address, bytes, end);
                            stream.set_read_timeout(Some(Duration::from_millis(500))).unwrap();
                            let _ = stream.read_to_end(&mut Vec::new());
                        }
                    }
                });
            }
        });
        assert!(page(address, "/healthz").ends_with("ok\n"));
        assert!(page(address, "/metrics").contains("process_resident_memory_bytes"));
        assert!(page(address, "/nowhere").starts_with("HTTP/1.1 404"));
        assert!(page(address, "/nowhere").ends_with(r#"{"error":"no such page"}"#));
    })
    .await
    .unwrap();
    running.stop.cancel();
    running.served.await.unwrap();
}

/// Hedged reads cancel many requests right after sending them, as this test does.
#[tokio::test(flavor = "multi_thread")]
async fn many_cancelled_requests_do_not_close_the_connection() {
    const HEADERS: u8 = 1;
    const RESET: u8 = 3;
    const SETTINGS: u8 = 4;
    const GO_AWAY: u8 = 7;
    let frame = |kind: u8, flags: u8, stream: u32, payload: &[u8]| {
        let length = (payload.len() as u32).to_be_bytes();
        [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
    };
    // Encodes `GET http://x/` as a complete request.
    let request = |stream| frame(HEADERS, 5, stream, &[0x82, 0x86, 0x84, 0x41, 1, b'x']);
    let running = start(Router::new().route("/", get(|| async { "page" }))).await;
    let mut bytes = [&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], &frame(SETTINGS, 0, 0, &[])].concat();
    for stream in (1..2001).step_by(2) {
        bytes.extend([request(stream), frame(RESET, 0, stream, &8_u32.to_be_bytes())].concat());
    }
    bytes.extend(request(2001));
    let address = running.address;
    let read_until_page = move || {
        let mut stream = send(address, &bytes, false);
        loop {
            let mut head = [0; 9];
            stream.read_exact(&mut head).unwrap();
            let [a, b, c, kind, _, id @ ..] = head;
            assert_ne!(kind, GO_AWAY);
            let mut payload = vec![0; u32::from_be_bytes([0, a, b, c]) as usize];
            stream.read_exact(&mut payload).unwrap();
            if u32::from_be_bytes(id) == 2001 && payload == b"page" {
                break;
            }
        }
    };
    tokio::task::spawn_blocking(read_until_page).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn first_bytes_select_the_protocol() {
    let running = start(Router::new().route("/", get(|| async { "page" }))).await;
    let address = running.address;
    let all = tokio::task::spawn_blocking(move || {
        let mut slow = std::net::TcpStream::connect(address).unwrap();
        slow.set_nodelay(true).unwrap();
        for byte in b"testecho" {
            slow.write_all(&[*byte]).unwrap();
            std::thread::sleep(Duration::from_millis(2));
        }
        slow.write_all(b"more").unwrap();
        slow.shutdown(Shutdown::Write).unwrap();
        let mut answer = Vec::new();
        slow.read_to_end(&mut answer).unwrap();
        (
            answer,
            exchange(address, b"testechoes", true),
            exchange(address, b"testech", true),
            page(address, "/"),
        )
    });
    let (slow, whole, cut, page) = all.await.unwrap();
    assert_eq!((&slow[..], &whole[..], &cut[..]), (&b"testechomore"[..], &b"testechoes"[..], &b""[..]));
    assert!(page.ends_with("page"), "{page}");
    // A client that sends only part of the magic must not delay the shutdown.
    let _silent = std::net::TcpStream::connect(address).unwrap().write_all(b"test");
    running.stop.cancel();
    running.served.await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn alpn_selects_the_protocol_inside_tls() {
    let running = start(Router::new().route("/", get(|| async { "page" }))).await;
    let request = b"GET / HTTP/1.1\r\nhost: x\r\n\r\n";
    for (protocol, sent, answer) in [
        (&b"testecho"[..], &b"testechomore"[..], &b"more"[..]),
        (&b"http/1.1"[..], &request[..], &b"page"[..]),
    ] {
        let stream = TcpStream::connect(running.address).await.unwrap();
        let mut stream = secret().trust().encrypt(stream, protocol).await.unwrap();
        stream.write_all(sent).await.unwrap();
        stream.flush().await.unwrap();
        let mut received = Vec::new();
        while !received.ends_with(answer) {
            assert!(stream.read_buf(&mut received).await.unwrap() > 0, "{received:?}");
        }
    }
    running.stop.cancel();
    running.served.await.unwrap();
}

/// This test runs for as long as the port's timeout for a new client.
#[tokio::test(flavor = "multi_thread")]
async fn clients_that_stop_in_or_after_the_handshake_are_dropped() {
    let running = start(Router::new()).await;
    let mut half = TcpStream::connect(running.address).await.unwrap();
    half.write_all(&[0x16, 3, 1, 1, 0, 1]).await.unwrap();
    let whole = TcpStream::connect(running.address).await.unwrap();
    let mut whole = secret().trust().encrypt(whole, b"h2").await.unwrap();
    let mut first = Vec::new();
    let mut second = Vec::new();
    let ends = async { tokio::join!(half.read_to_end(&mut first), whole.read_to_end(&mut second)) };
    let _ = tokio::time::timeout(Duration::from_secs(25), ends).await.expect("both have ended");
    running.stop.cancel();
    running.served.await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn stopping_lets_requests_finish_and_refuses_new_ones() {
    let (entered, mut waiting) = tokio::sync::mpsc::channel(1);
    let (go, gone) = tokio::sync::watch::channel(false);
    let slow = get(move || {
        let entered = entered.clone();
        let mut gone = gone.clone();
        async move {
            entered.send(()).await.unwrap();
            gone.wait_for(|gone| *gone).await.unwrap();
            "finished"
        }
    });
    let running = start(Router::new().route("/slow", slow)).await;
    let address = running.address;
    // Idle connections must not delay the stop.
    let mut idle = std::net::TcpStream::connect(address).unwrap();
    let request = tokio::task::spawn_blocking(move || {
        let mut stream = std::net::TcpStream::connect(address).unwrap();
        stream.write_all(b"GET /slow HTTP/1.1\r\nhost: x\r\n\r\n").unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        answer
    });
    waiting.recv().await.unwrap();
    running.stop.cancel();
    while std::net::TcpStream::connect(address).is_ok() {
        tokio::task::yield_now().await;
    }
    // Wait for the server to close the idle connection. If it did so only at the drain timeout, it would cut
    // off the request too.
    drop(tokio::task::spawn_blocking(move || idle.read_to_end(&mut Vec::new())).await.unwrap());
    assert!(!running.served.is_finished());
    go.send(true).unwrap();
    assert!(request.await.unwrap().ends_with("finished"));
    running.served.await.unwrap();
}

#[tokio::test]
async fn bind_failure_gives_a_clear_one_line_error() {
    let listener = server::bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
    let address = listener.local_addr().unwrap();
    let error = server::bind(address).await.unwrap_err();
    assert_eq!(error.to_string(), format!("cannot listen on {address}: address in use"));
    let error = server::bind("192.0.2.1:0".parse().unwrap()).await.unwrap_err();
    assert_eq!(error.to_string(), "cannot listen on 192.0.2.1:0: not an address of this host");
}

#[tokio::test]
async fn unknown_grpc_service_returns_unimplemented() {
    let running = start(Router::new()).await;
    let channel = channel::connect(&running.address.to_string(), None).unwrap();
    let mut client = eggs_proto::pb::registry_service_client::RegistryServiceClient::new(channel);
    let status = client.call(eggs_proto::pb::RegistryRequest::default()).await.unwrap_err();
    assert_eq!(status.code(), tonic::Code::Unimplemented);
    let stop = CancellationToken::new();
    let error =
        registry::Registry::join(&[running.address.to_string()], None, None, &stop).await.unwrap_err();
    assert!(error.to_string().contains("it is not a shuckle"), "{error}");
}
