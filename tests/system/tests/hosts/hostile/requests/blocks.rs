//! Requests to the block services.

use eggs_proto::pb;
use prost::Message;
use rand::RngExt as _;

use super::Requests;

impl Requests {
    /// Returns the messages of one block service call. `services` lists the ids of existing block services.
    pub fn block(&mut self, path: &str, services: &[u64]) -> Vec<Vec<u8>> {
        let header = self.header();
        let message = match path.rsplit('/').next().expect("a name") {
            "Write" => return self.block_write(services).iter().map(Message::encode_to_vec).collect(),
            "WriteSpan" => return self.span_write(services).iter().map(Message::encode_to_vec).collect(),
            "Fetch" => self.block_fetch(services).encode_to_vec(),
            "Erase" => self.block_erase(services).encode_to_vec(),
            "WriteMany" => {
                let blocks = self.many(|this| pb::WholeBlock {
                    block_service: this.service(services),
                    block: this.u64(),
                    crc: this.u32(),
                    certificate: this.bytes(),
                    data: this.bytes(),
                });
                let spans = self
                    .many(|this| pb::WholeSpan { fanout: Some(this.fanout(services)), data: this.bytes() });
                pb::WriteBlocksRequest { header, blocks, spans }.encode_to_vec()
            }
            "OpenWrites" => {
                let envelope = |_| {
                    let message = self.block("WriteMany", services).pop().map(Into::into);
                    pb::Envelope { id: self.u64(), message }.encode_to_vec()
                };
                return (0..3).map(envelope).collect();
            }
            "FetchMany" => {
                let ranges = self.many(|this| pb::BlockRange {
                    block_service: this.service(services),
                    block: this.u64(),
                    offset: this.u32(),
                    length: this.u32(),
                    ..Default::default()
                });
                pb::FetchBlocksRequest { header, ranges }.encode_to_vec()
            }
            "Check" => {
                let blocks = self.many(|this| pb::ExpectedBlock {
                    block_service: this.service(services),
                    block: this.u64(),
                    size: this.u32(),
                    crc: this.u32(),
                });
                pb::CheckBlocksRequest { header, blocks }.encode_to_vec()
            }
            "Stats" => pb::BlockStatsRequest { header }.encode_to_vec(),
            other => panic!("{other}"),
        };
        vec![message]
    }

    fn block_write(&mut self, services: &[u64]) -> Vec<pb::WriteBlockRequest> {
        use pb::write_block_request::Part;
        let start = Part::Start(pb::WriteStart {
            header: self.header(),
            block_service: self.service(services),
            block: self.u64(),
            size: self.u32(),
            crc: self.u32(),
            certificate: self.bytes(),
        });
        let mut parts = vec![start];
        for _ in 0..self.rng.random_range(0..4) {
            parts.push(Part::Data(self.bytes()));
        }
        if self.rng.random_bool(0.2) {
            parts.reverse();
        }
        parts.into_iter().map(|part| pb::WriteBlockRequest { part: Some(part) }).collect()
    }

    fn span_write(&mut self, services: &[u64]) -> Vec<pb::WriteSpanRequest> {
        use pb::write_span_request::Part;
        let start = pb::WriteSpanStart { header: self.header(), fanout: Some(self.fanout(services)) };
        let mut parts = vec![Part::Start(start), Part::Data(self.bytes())];
        if self.rng.random_bool(0.2) {
            parts.reverse();
        }
        parts.into_iter().map(|part| pb::WriteSpanRequest { part: Some(part) }).collect()
    }

    fn fanout(&mut self, services: &[u64]) -> pb::SpanFanout {
        let blocks = self.many(|this| pb::FanoutBlock {
            index: this.u32(),
            block_service: this.service(services),
            block: this.u64(),
            crc: this.u32(),
            certificate: this.bytes(),
        });
        pb::SpanFanout {
            data: self.u32(),
            parity: self.u32(),
            stripes: self.u32(),
            cell_size: self.u32(),
            size: self.u32(),
            blocks,
        }
    }

    fn block_fetch(&mut self, services: &[u64]) -> pb::FetchBlockRequest {
        pb::FetchBlockRequest {
            header: self.header(),
            block_service: self.service(services),
            block: self.u64(),
            offset: self.u32(),
            length: self.u32(),
        }
    }

    fn block_erase(&mut self, services: &[u64]) -> pb::EraseBlocksRequest {
        let block = pb::EraseBlock {
            block_service: self.service(services),
            block: self.u64(),
            certificate: self.bytes(),
        };
        pb::EraseBlocksRequest { header: self.header(), blocks: vec![block] }
    }

    fn service(&mut self, services: &[u64]) -> u64 {
        if services.is_empty() || self.rng.random_bool(0.2) {
            return self.u64();
        }
        services[self.rng.random_range(0..services.len())]
    }
}
