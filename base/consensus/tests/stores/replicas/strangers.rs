//! Tests that peers that do not belong to the cluster, or that send invalid data, are rejected with a
//! one-line reason and do no harm.

use std::time::Duration;

use bytes::Bytes;
use eggs_proto::limits::PROTOCOL_VERSION;
use eggs_proto::{StoreId, pb};
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::cluster::{CLUSTER, Cluster, GROUP, SECRET, reply};

fn greeting(from: StoreId, to: StoreId) -> pb::PeerGreeting {
    pb::PeerGreeting {
        version: PROTOCOL_VERSION,
        cluster_id: CLUSTER.0.to_vec().into(),
        secret: SECRET.to_vec().into(),
        from_store: from.0,
        to_store: to.0,
        address: String::new(),
    }
}

fn batch(messages: Vec<pb::PeerMessage>) -> pb::PeerBatch {
    pb::PeerBatch { heartbeat: Some(pb::PeerHeartbeat { boot: 1, ..Default::default() }), messages }
}

fn frame(message: &impl Message) -> Vec<u8> {
    let bytes = message.encode_to_vec();
    let length = u32::try_from(bytes.len()).unwrap();
    [&length.to_le_bytes()[..], &crc32fast::hash(&bytes).to_le_bytes(), &bytes].concat()
}

/// Opens a stream and sends `bytes` after the magic. Returns the reason that the other side gives for ending
/// the stream, if any.
async fn send_raw(address: &str, bytes: &[Vec<u8>]) -> Option<String> {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(b"eggspeer").await.unwrap();
    for bytes in bytes {
        stream.write_all(bytes).await.unwrap();
    }
    stream.shutdown().await.unwrap();
    let mut answer = Vec::new();
    let read = tokio::time::timeout(Duration::from_secs(20), stream.read_to_end(&mut answer));
    read.await.expect("an answer in time").unwrap();
    let body = answer.get(8..)?;
    Some(pb::PeerFarewell::decode(body).unwrap().why)
}

async fn assert_rejected(address: &str, bytes: &[Vec<u8>], why: &str) {
    let said = send_raw(address, bytes).await.expect("a farewell");
    assert!(said.contains(why) && !said.contains('\n'), "{said:?} and not {why}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_peers_are_rejected_without_harm() {
    let mut cluster = Cluster::start(3).await;
    cluster.write(GROUP, 1, b"a").await;
    let to = cluster.store(0);
    let address = cluster.address(to.id());
    let id = to.id();
    // No other store has this id, so these streams do not replace any of the cluster's streams.
    let from = StoreId(5);
    let good = greeting(from, id);
    let garbage = pb::PeerMessage {
        group: u32::from(GROUP.0),
        body: Some(pb::peer_message::Body::Raft(Bytes::from_static(&[0xff; 64]))),
    };

    let garbage = frame(&batch(vec![garbage]));

    let hello = pb::PeerGreeting { secret: Bytes::from_static(&[1; 32]), ..good.clone() };
    assert_rejected(&address, &[frame(&hello), garbage.clone()], "secret").await;
    let hello = pb::PeerGreeting { secret: Bytes::new(), ..good.clone() };
    assert_rejected(&address, &[frame(&hello)], "secret").await;
    let hello = pb::PeerGreeting { cluster_id: Bytes::from_static(&[1; 16]), ..good.clone() };
    assert_rejected(&address, &[frame(&hello)], "another cluster").await;
    let hello = pb::PeerGreeting { version: PROTOCOL_VERSION + 1, ..good.clone() };
    assert_rejected(&address, &[frame(&hello)], "version").await;
    assert_rejected(&address, &[frame(&greeting(from, StoreId(6)))], "not on this host").await;
    for itself in [id, StoreId(0)] {
        assert_rejected(&address, &[frame(&greeting(itself, id))], "this store").await;
    }
    assert_rejected(&address, std::slice::from_ref(&garbage), "not on this host").await;
    assert_rejected(&address, &[frame(&good), garbage], "raft message").await;
    // Invalid frames: too long for a greeting, corrupt, not a valid message, and truncated.
    assert_rejected(&address, &[vec![0xff; 5000]], "too long").await;
    let mut damaged = frame(&good);
    *damaged.last_mut().unwrap() ^= 1;
    assert_rejected(&address, &[damaged], "checksum").await;
    let nonsense =
        [&2_u32.to_le_bytes()[..], &crc32fast::hash(&[0xff; 2]).to_le_bytes(), &[0xff; 2]].concat();
    assert_rejected(&address, &[nonsense], "not a valid message").await;
    assert_rejected(&address, &[frame(&good)[..20].to_vec()], "bytes remaining").await;
    assert_rejected(&address, &[frame(&good), vec![0xff; 8]], "too long").await;
    assert_eq!(send_raw(&address, &[]).await, None);
    // A valid stream without messages does no harm either.
    assert_eq!(send_raw(&address, &[frame(&good), frame(&batch(vec![]))]).await, None);

    for bytes in [
        &b"GET / HTTP/1.1\r\n\r\n"[..],
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\xff\xff\xff\xff",
        &[0; 5000],
        b"eggspee",
    ] {
        let mut raw = TcpStream::connect(&address).await.unwrap();
        raw.write_all(bytes).await.unwrap();
        let _ = raw.shutdown().await;
    }
    assert_eq!(cluster.write(GROUP, 2, b"b").await, reply(b"ab"));
    cluster.same_everywhere(GROUP, b"ab").await;
    cluster.stop().await;
}
