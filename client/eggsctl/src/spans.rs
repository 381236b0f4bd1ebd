//! Shared ranges (pieces), spans and the disks of their blocks, as `stat`, `why` and `verify` print them.

use eggs_client::{Piece, Span};
use eggs_proto::pb::Block;
use eggs_proto::{BlockServiceId, InodeId, flags};
use eggs_trees::Disks;
use serde_json::{Value, json};

use crate::output::json_crc;

/// Describes a disk as ` domain=… path=… flags=…`, or returns a note that the disk is unknown.
pub fn disk_message(disks: &Disks, service: u64) -> String {
    let Some(disk) = disks.get(service) else { return " (not in the cluster)".to_owned() };
    let mut words = format!(" domain={} address={} path={}", disk.failure_domain, disk.address, disk.path);
    if disk.flags != 0 {
        words += &format!(" flags={}", flags::names(disk.flags).join(","));
    }
    words
}

/// Returns a JSON object that describes a block and its disk.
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

/// Returns where the data of a file's range (piece) comes from: `hole`, `own`, or the inode of the source
/// file that the data is shared with.
fn piece_source(file: InodeId, piece: &Piece) -> String {
    match piece.source {
        None => "hole".to_owned(),
        Some((source, _)) if source == file => "own".to_owned(),
        Some((lender, _)) => lender.to_string(),
    }
}

pub fn piece_line(file: InodeId, piece: &Piece) -> String {
    let Piece { offset, size, crc, source, .. } = piece;
    let at = source.map(|(_, offset)| format!(" source_offset={offset}")).unwrap_or_default();
    format!("piece offset={offset} size={size} crc={crc:#010x} source={}{at}", piece_source(file, piece))
}

pub fn json_piece(file: InodeId, piece: &Piece) -> Value {
    json!({
        "offset": piece.offset,
        "size": piece.size,
        "crc": json_crc(piece.crc),
        "source": piece_source(file, piece),
        "source_offset": piece.source.map(|(_, offset)| offset),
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
        if let Some(copy) = span.copy_block() {
            document["copy"] = block(copy);
        }
    }
    document
}
