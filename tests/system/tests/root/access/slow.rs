//! Tests that strangers who send too little or send garbage, before or inside TLS, do not hinder authorized
//! clients.

use std::net::SocketAddr;
use std::time::Duration;

use eggs_daemon::Secret;
use eggs_proto::access::Role;
use eggs_tests::{OtherUser, TOO_LONG, Up, runtime, seed};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tonic::Code;

use super::plain::Plain;
use crate::hosts::hostile;

/// The HTTP/2 connection preface.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// The header of a TLS record with a 512-byte hello, followed by the start of that hello.
const HALF_HELLO: &[u8] = &[0x16, 3, 1, 2, 0, 1, 0, 1, 0xfc, 3, 3];
/// Number of connections of each kind.
const CROWD: usize = 20;
/// How long to wait for a reply to garbage.
const PATIENCE: Duration = Duration::from_secs(3);

async fn connect(address: SocketAddr) -> TcpStream {
    TcpStream::connect(address).await.expect("connect")
}

/// Sends the bytes, and waits until the other side closes.
async fn say(mut stream: impl AsyncRead + AsyncWrite + Unpin, bytes: &[u8]) {
    stream.write_all(bytes).await.expect("send");
    stream.flush().await.expect("send");
    // The way in which the peer closes does not matter.
    let _ = stream.read_to_end(&mut Vec::new()).await;
}

#[test]
fn half_open_connections_time_out_without_blocking_others() {
    let user = OtherUser::new();
    let up = Up::start_by(&user);
    let address = up.address();
    let secret = Secret::load(&up.data().join("secret")).expect("a secret");
    runtime().block_on(async {
        let stranger = Plain::connect(address).await;
        let reader = stranger.in_role(&up, Role::Reader);
        let mut crowd = JoinSet::new();
        for _ in 0..CROWD {
            for bytes in [&b""[..], b"eggs", &PREFACE[..10], &HALF_HELLO[..1], HALF_HELLO] {
                crowd.spawn(async move { say(connect(address).await, bytes).await });
            }
            // These connections complete the TLS handshake first.
            for bytes in [&b""[..], &PREFACE[..10]] {
                let secret = secret.clone();
                crowd.spawn(async move {
                    let stream = connect(address).await;
                    say(secret.trust().encrypt(stream, b"h2").await.expect("a handshake"), bytes).await;
                });
            }
        }
        // Others are served meanwhile, on old connections and new ones.
        for _ in 0..CROWD {
            assert_eq!(reader.stat().await, Code::Ok);
            assert_eq!(reader.at(address).await.stat().await, Code::Ok);
        }
        let ended = async {
            while let Some(ended) = crowd.join_next().await {
                ended.expect("a connection");
            }
        };
        tokio::time::timeout(TOO_LONG, ended)
            .await
            .expect("the daemon closes connections that say too little");
    });
    up.stop();
}

#[test]
fn garbage_is_refused_before_and_inside_tls() {
    seed();
    let user = OtherUser::new();
    let mut up = Up::start_by(&user);
    let address = up.address();
    let secret = Secret::load(&up.data().join("secret")).expect("a secret");
    let target = hostile::target(address, up.process());
    runtime().block_on(async {
        let mut all = JoinSet::new();
        for (_, bytes) in hostile::garbage() {
            let secret = secret.clone();
            all.spawn(async move {
                let stream =
                    secret.trust().encrypt(connect(address).await, b"h2").await.expect("a handshake");
                // The daemon may close the connection before it has received everything.
                let (mut read, mut write) = tokio::io::split(stream);
                let said = async { write.write_all(&bytes).await.and(write.shutdown().await) };
                let heard = async { read.read_to_end(&mut Vec::new()).await };
                let _ = tokio::time::timeout(PATIENCE, async { tokio::join!(said, heard) }).await;
            });
        }
        while let Some(ended) = all.join_next().await {
            ended.expect("a connection");
        }
    });
    hostile::assert_lives(target, "nonsense inside TLS");
    for path in
        [hostile::SHARD, hostile::STEPS, hostile::CROSSDIR, hostile::REGISTRY].iter().chain(&hostile::BLOCKS)
    {
        hostile::throw_bodies(target, path);
    }
    let theirs = up.ctl().run_by(&user);
    theirs.ok("mkdir /served");
    theirs.assert_clean();
    up.stop();
}
