//! Reserved block placements ("places"): unfinished (eden) files whose blocks get ids and disks before their
//! contents are known (SH-27, ADR 0064).
//!
//! The placements are stored in the row's `garbage` until LinkEden turns them into a span. They are therefore
//! erased if the file expires, whatever was written to them. Repairs and drains only look at spans and do not
//! see reserved blocks, so the leader checks the disks again when the file is linked.

use eggs_machine::Table;
use eggs_proto::limits::{CLASS_CLOUD, DATA_BLOCKS_MAX, PARITY_BLOCKS_MAX, RESERVED_BLOCK_BYTES_MAX};
use eggs_proto::policy::DEFAULT_MIRROR_BYTES;
use eggs_proto::{InodeId, InodeType, ServiceError, ShardError, Time, pb};
use eggs_rules::hardware::DiskPool;

use crate::cluster::Cluster;
use crate::context::{Answer, ApplyContext, local_directory};
use crate::eden::check_services;
use crate::placement::PlacementRequest;
use crate::{fitting, schema, span, xattrs};

/// Returns the placement request for a reservation. Placements are never reserved in a bucket, because
/// finding different bytes under an object's id stops the bucket (BL-13).
pub(crate) fn wanted(
    op: &pb::StartEden,
    layout: pb::ReservedLayout,
) -> Result<PlacementRequest<'static>, pb::Error> {
    let pb::ReservedLayout { storage_class, data, parity, .. } = layout;
    if *op != (pb::StartEden { directory: op.directory, reserve: Some(layout), ..Default::default() }) {
        return Err(ShardError::Malformed.with("reserved places with contents or attributes"));
    }
    let is_on_disks = (2..=255).contains(&storage_class) && storage_class != u32::from(CLASS_CLOUD);
    if !is_on_disks || !(1..=DATA_BLOCKS_MAX).contains(&data) || parity > PARITY_BLOCKS_MAX {
        let what = format_args!("places for ({data}, {parity}) in storage class {storage_class}");
        return Err(ShardError::BadSpan.with(what));
    }
    Ok(PlacementRequest::new(storage_class, (data + parity) as usize, RESERVED_BLOCK_BYTES_MAX.into()))
}

/// Refuses a reservation for an automatically chosen (fitted) layout if a different layout would now be
/// chosen for the drives. The writer then learns the new layout in the usual way.
pub(crate) fn fitted(
    cluster: &Cluster,
    wanted: PlacementRequest<'static>,
    layout: pb::ReservedLayout,
) -> Result<PlacementRequest<'static>, pb::Error> {
    let pb::ReservedLayout { storage_class, data, parity, fitting: Some(limits), is_small } = layout else {
        return Ok(wanted);
    };
    let size = if is_small { DEFAULT_MIRROR_BYTES } else { RESERVED_BLOCK_BYTES_MAX };
    let mut request = fitting::request(size, 0, storage_class, limits)?;
    request.spares_slow = true;
    let fitted = fitting::fit(cluster, &request)?;
    if fitted.layout != (pb::SpanLayout { storage_class, data, parity }) {
        return Err(ShardError::NoBlockServices.with("another layout fits the drives now"));
    }
    Ok(wanted.fitted(&fitted))
}

/// Applies StartEden with `reserve`. The directory is only used to check the caller's rights, so it may be
/// delegated to another client.
pub(crate) fn reserve(
    context: &mut ApplyContext<'_, '_>,
    op: &pb::StartEden,
    layout: pb::ReservedLayout,
    choices: &pb::ChosenOp,
) -> Answer {
    check_services(wanted(op, layout)?.blocks, &choices.block_services)?;
    let directory = local_directory(context.shard, op.directory)?;
    if context.tx.get(&schema::directory_key(directory))?.is_none() {
        return Err(ShardError::NotFound.with(format_args!("directory {directory}")).into());
    }
    let file = context.new_inode(InodeType::File)?;
    let mut row = pb::EdenRow {
        cookie: choices.cookie,
        created_at: context.time.0,
        reserved: Some(layout),
        ..Default::default()
    };
    let mut placed = Vec::with_capacity(choices.block_services.len());
    for (index, &block_service) in (0..).zip(&choices.block_services) {
        let (block, size) = (context.new_block()?.0, RESERVED_BLOCK_BYTES_MAX);
        row.garbage.push(pb::Block { block_service, block, ..Default::default() });
        placed.push(pb::PlacedBlock {
            index,
            block_service,
            block,
            size,
            is_reserved: true,
            ..Default::default()
        });
    }
    Ok(context.keep_eden(file, &mut row, placed, choices)?)
}

/// Builds the row of an unfinished file whose only span is on the reserved blocks, as if it had been started
/// at `now`.
pub(crate) fn filled(
    (file, row): (InodeId, pb::EdenRow),
    contents: &pb::ReservedContents,
    now: Time,
) -> Result<pb::EdenRow, pb::Error> {
    let misfit = || ShardError::BadSpan.with(format_args!("{file} has no places for this span"));
    let new = contents.span.as_ref().filter(|new| new.offset == 0).ok_or_else(misfit)?;
    span::validate(new)?;
    let mut span = span::stored(new.clone());
    let storage_class = span.storage_class;
    let blocks = span.blocks.as_mut().ok_or_else(misfit)?;
    let kind = |places: pb::ReservedLayout| {
        (places.storage_class, places.data, places.parity, places.fitting.unwrap_or_default().fit())
    };
    if row.reserved.map(kind) != Some((storage_class, blocks.data, blocks.parity, blocks.fit()))
        || row.garbage.len() != blocks.blocks.len()
    {
        return Err(misfit());
    }
    for (block, place) in blocks.blocks.iter_mut().zip(&row.garbage) {
        (block.block_service, block.block) = (place.block_service, place.block);
    }
    Ok(pb::EdenRow {
        cookie: row.cookie,
        attributes: Some(contents.attributes.unwrap_or_default()),
        created_at: now.0,
        more: contents.more.clone().map(xattrs::of_new).transpose()?,
        pending: Some(span),
        ..Default::default()
    })
}

/// Refuses blocks on a disk that the leader would no longer choose, because a drain may have found that disk
/// empty since the reservation.
pub(crate) fn check_disks(cluster: &Cluster, pool: DiskPool, blocks: &[pb::Block]) -> Result<(), pb::Error> {
    let is_writable =
        |block: &pb::Block| cluster.writable_in(pool).any(|disk| disk.id.0 == block.block_service);
    if blocks.iter().all(is_writable) {
        Ok(())
    } else {
        Err(ShardError::Expired.with("a disk of the reserved places takes no blocks any more"))
    }
}
