//! Spans and the disks of their blocks, as `stat`, `why` and `verify` print them.

use eggs_client::Span;
use eggs_proto::pb::Block;
use eggs_proto::{BlockServiceId, flags};
use eggs_trees::Disks;
use serde_json::{Value, json};

use crate::output::json_crc;

/// ` domain=… path=… flags=…`, or a note that the disk is unknown.
pub fn disk_words(disks: &Disks, service: u64) -> String {
    let Some(disk) = disks.get(service) else { return " (not in the cluster)".to_owned() };
    let mut words = format!(" domain={} address={} path={}", disk.failure_domain, disk.address, disk.path);
    if disk.flags != 0 {
        words += &format!(" flags={}", flags::names(disk.flags).join(","));
    }
    words
}

/// A block with its disk.
pub fn json_block(disks: &Disks, service: u64, block: u64) -> Value {
    let disk = disks.get(service);
    json!({
        "id": format!("{block:#018x}"),
        "block_service": BlockServiceId(service).to_string(),
        "address": disk.map(|disk| &disk.address),
        "failure_domain": disk.map(|disk| &disk.failure_domain),
        "path": disk.map(|disk| &disk.path),
        "flags": disk.map(|disk| flags::names(disk.flags)),
    })
}

pub fn json_span(span: &Span, disks: &Disks) -> Value {
    let mut document = json!({
        "offset": span.offset,
        "size": span.size,
        "crc": json_crc(span.crc),
        "storage_class": span.storage_class,
        "class": eggs_proto::policy::class_name(span.storage_class),
    });
    if let Some(blocks) = &span.blocks {
        document["data"] = blocks.data.into();
        document["parity"] = blocks.parity.into();
        document["stripes"] = blocks.stripes.into();
        document["cell_size"] = blocks.cell_size.into();
        let why = disks.under_spread(blocks);
        document["under_spread"] = why.is_some().into();
        document["under_spread_why"] = why.into();
        document["spread"] = disks.word(blocks).unwrap_or("well").into();
        let block = |block: &Block| {
            let mut document = json_block(disks, block.block_service, block.block);
            document["crc"] = json_crc(block.crc).into();
            document
        };
        document["blocks"] = blocks.blocks.iter().map(block).collect();
    }
    document
}
