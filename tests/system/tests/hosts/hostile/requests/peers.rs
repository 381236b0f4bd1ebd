//! Generates streams like the ones that stores send to each other.

use eggs_proto::limits::PROTOCOL_VERSION;
use eggs_proto::pb;
use prost::Message as _;
use rand::RngExt as _;

use super::Requests;

impl Requests {
    /// Returns a stream from a peer that claims to be a store: the magic, followed by frames that are mostly
    /// intact.
    pub fn peer(&mut self) -> Vec<u8> {
        use pb::peer_message::Body;
        let mut stream = b"eggspeer".to_vec();
        let greeting = self.some(|this| pb::PeerGreeting {
            version: if this.rng.random_bool(0.8) { PROTOCOL_VERSION } else { this.u32() },
            cluster_id: this.cluster.clone().into(),
            secret: this.bytes(),
            from_store: this.u64(),
            to_store: this.u64(),
            address: String::new(),
        });
        let message = |this: &mut Self| {
            let body = match this.rng.random_range(0..4) {
                0 => Body::Raft(this.bytes()),
                1 => Body::Sleep(pb::PeerSleep { term: this.u64(), index: this.u64(), hash: this.bytes() }),
                2 => Body::Want(pb::SnapshotWant { index: this.u64(), term: this.u64(), offset: this.u64() }),
                _ => Body::Piece(pb::SnapshotPiece {
                    index: this.u64(),
                    term: this.u64(),
                    offset: this.u64(),
                    total: this.u64(),
                    bytes: this.bytes(),
                    crc: this.u32(),
                }),
            };
            pb::PeerMessage { group: this.u32(), body: Some(body) }
        };
        stream.extend(greeting.iter().flat_map(|greeting| self.frame(greeting.encode_to_vec())));
        for _ in 0..self.rng.random_range(0..3) {
            let heartbeat = self.some(|this| pb::PeerHeartbeat {
                boot: this.u64(),
                sent_at: this.u64(),
                wall: this.u64(),
                echo_sent_at: this.u64(),
                echo_age: this.u64(),
                leaving: this.rng.random(),
            });
            let messages = self.many(message);
            let batch = pb::PeerBatch { heartbeat, messages };
            stream.extend(self.frame(batch.encode_to_vec()));
        }
        // Never truncate the magic, because the server would wait ten seconds for the rest. `access/slow.rs`
        // tests that case.
        if self.rng.random_bool(0.2) {
            stream.truncate(self.rng.random_range(8..=stream.len()));
        }
        stream
    }

    fn frame(&mut self, bytes: Vec<u8>) -> Vec<u8> {
        let length = if self.rng.random_bool(0.9) { bytes.len() as u32 } else { self.u32() };
        let crc = if self.rng.random_bool(0.9) { crc32fast::hash(&bytes) } else { self.u32() };
        [&length.to_le_bytes()[..], &crc.to_le_bytes(), &bytes].concat()
    }
}
