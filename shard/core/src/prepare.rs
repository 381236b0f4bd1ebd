//! The choices that the leader makes before it logs a write: cookies, block placement, and whether proofs are
//! valid (only the leader has the keys). Everything else is decided when the command is applied.

use bytes::Bytes;
use eggs_machine::{ByRef, Table, TableError};
use eggs_proto::limits::{
    BATCH_OPS_MAX, BUSY_DISKS_MAX, LEVEL_0_4_0, LEVEL_PLACEHOLDERS, MESSAGE_BYTES_MAX, WRITE_PIECES_MAX,
};
use eggs_proto::pb::swap_span::Change as SpanChange;
use eggs_proto::pb::write_op::Op;
use eggs_proto::policy::layout_name;
use eggs_proto::{BlockId, BlockServiceId, Message, ServiceError, ShardError, ShardId, Time, mac, pb};
use eggs_rules::hardware::{DiskPool, FitRequest};

use crate::cluster::Cluster;
use crate::context::{OpError, local, read_meta};
use crate::eden::{of_writer, truncate_note};
use crate::leases::LOCK_OPS_MAX;
use crate::ops::place_replacements::{BlocksToReplace, blocks_to_replace};
use crate::ops::replace_blocks::{check_indexes, pending_blocks};
use crate::placement::{self, PlacementRequest};
use crate::rotation::DomainRotation;
use crate::{fitting, holds, level, reserved, schema, shapes, span, waiting};

/// Makes the choices for a write, based on the leader's current state.
///
/// `authorized` means that the sender has the cluster secret or is a daemon, so coordinator steps are
/// allowed. `entropy` provides random numbers.
///
/// # Errors
/// Fails if the whole request is refused, in which case nothing must be logged. An operation that is refused
/// individually is logged as refused, so that the replies of its batch stay in order.
pub fn prepare<T: Table + ?Sized>(
    shard: ShardId,
    view: &T,
    write: pb::Write,
    authorized: bool,
    now: Time,
    entropy: &mut dyn FnMut() -> u64,
    cluster: &Cluster,
) -> Result<pb::ShardCommand, pb::Error> {
    prepare_with(
        shard,
        &ByRef(view),
        write,
        authorized,
        now,
        ChoiceSources { entropy, rotation: None },
        cluster,
    )
}

/// The state from which a leader makes its choices, apart from the shard's rows and the cluster map.
#[expect(missing_debug_implementations, reason = "a closure cannot be printed")]
pub struct ChoiceSources<'a> {
    pub entropy: &'a mut dyn FnMut() -> u64,
    /// If this is `None`, failure domains are chosen at random.
    pub rotation: Option<&'a mut DomainRotation>,
}

/// Like [`prepare`], but can let failure domains take turns.
///
/// # Errors
/// Same as [`prepare`].
pub fn prepare_with(
    shard: ShardId,
    view: &dyn Table,
    write: pb::Write,
    authorized: bool,
    now: Time,
    ChoiceSources { entropy, rotation }: ChoiceSources<'_>,
    cluster: &Cluster,
) -> Result<pb::ShardCommand, pb::Error> {
    if write.ops.is_empty() || write.ops.len() > BATCH_OPS_MAX {
        return Err(ShardError::Malformed.with(format_args!("{} operations", write.ops.len())));
    }
    if write.encoded_len() > MESSAGE_BYTES_MAX {
        return Err(ShardError::TooLarge.with("write request"));
    }
    // Each file in a keep-alive request changes a row, so it counts as one operation against the batch limit.
    let held: usize = write.ops.iter().map(held_files).sum();
    if held > BATCH_OPS_MAX {
        return Err(ShardError::Malformed.with(format_args!("{held} files to hold at once")));
    }
    if !authorized && write.ops.iter().any(|op| op.op.as_ref().is_some_and(|op| op.needs().secret)) {
        return Err(ShardError::Unauthorized.bare());
    }
    if write.ops.iter().any(|op| matches!(op.op, Some(Op::SetLevel(_)))) {
        return Err(ShardError::Unauthorized.with("the level of a shard is set by its leader"));
    }
    let is_long =
        |op: &&pb::WriteOp| matches!(op.op, Some(Op::SetLock(_) | Op::EndLease(_) | Op::TakeHold(_)));
    let locking = write.ops.iter().filter(is_long).count();
    if locking > LOCK_OPS_MAX {
        return Err(ShardError::Malformed.with(format_args!("{locking} changes of locks at once")));
    }
    let made: usize = write.ops.iter().map(directories_made).sum();
    if made > BATCH_OPS_MAX {
        return Err(ShardError::TooLarge.with(format_args!("{made} directories to make at once")));
    }
    let shared: usize = write.ops.iter().map(pieces_and_loans).sum();
    if shared > WRITE_PIECES_MAX {
        return Err(ShardError::TooLarge.with(format_args!("{shared} pieces and loans at once")));
    }
    let meta = read_meta(view).map_err(|error| ShardError::Internal.with(error))?;
    // Accept a write delegation's queue only at a feature level that supports it, because 0.2.0 replicas
    // would ignore the `queue` field.
    let fits = |queue: &pb::Queue| queue.ops.len() == write.ops.len() && meta.level >= LEVEL_PLACEHOLDERS;
    if !write.queue.as_ref().is_none_or(fits) {
        return Err(ShardError::Malformed.with("queue"));
    }
    let mut preparation = Preparation { shard, view, now, entropy, rotation, cluster, meta: &meta };
    let ops = write.ops.into_iter().map(|op| preparation.choose(op)).collect::<Result<Vec<_>, TableError>>();
    let mut ops = ops.map_err(|error| ShardError::Internal.with(error))?;
    let mut queue = write.queue.unwrap_or_default().ops.into_iter();
    ops.iter_mut().for_each(|op| (op.token, op.queued) = (write.token, queue.next()));
    if let Some(first) = ops.first_mut() {
        first.unchanged = write.unchanged.filter(|_| meta.level >= LEVEL_0_4_0);
    }
    // Log new failure domains together with the placement. A shard that learned a disk's domain only after it
    // had blocks there would have to count all its spans again.
    if let Some(placing) = ops.iter_mut().find(|op| !op.block_services.is_empty()) {
        placing.domains = shapes::new_domains(&meta, cluster);
    }
    Ok(pb::ShardCommand { ops, by: String::new(), reach: None, date: 0 })
}

fn held_files(op: &pb::WriteOp) -> usize {
    match &op.op {
        Some(Op::HoldFiles(hold)) => hold.files.len(),
        Some(Op::ReleaseHolds(release)) => release.directories.len(),
        _ => 0,
    }
}

fn pieces_and_loans(op: &pb::WriteOp) -> usize {
    let pieces =
        |new: &Option<pb::NewPieces>| new.as_ref().map_or(0, |new| new.pieces.len().max(new.receipts.len()));
    match &op.op {
        Some(Op::PutSmall(op)) => pieces(&op.pieces),
        Some(Op::LinkEden(op)) => pieces(&op.pieces),
        Some(Op::ExtendEden(op)) => pieces(&op.pieces) + op.lenders.len(),
        Some(Op::StartEden(op)) => op.lenders.len(),
        Some(Op::Lend(op)) => op.loans.len(),
        Some(Op::ReturnLoans(op)) => op.loans.len(),
        Some(Op::ForgetGarbage(op)) => op.loans.len(),
        _ => 0,
    }
}

fn directories_made(op: &pb::WriteOp) -> usize {
    match &op.op {
        Some(Op::LocalMkdir(op)) => op.names.len(),
        _ => 0,
    }
}

/// Returns the garbage collector's removal parameters, if the operation carries any.
fn removal_of(op: &mut Op) -> Option<&mut pb::Removal> {
    match op {
        Op::Collect(op) => op.removal.as_mut(),
        Op::CollectAttributes(op) => op.removal.as_mut(),
        Op::PurgeDeadEdge(op) => op.removal.as_mut(),
        _ => None,
    }
}

/// Whether the writer is sending this span for the first time.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SpanAttempt {
    First,
    Again,
}

struct Preparation<'a> {
    shard: ShardId,
    view: &'a dyn Table,
    now: Time,
    entropy: &'a mut dyn FnMut() -> u64,
    rotation: Option<&'a mut DomainRotation>,
    cluster: &'a Cluster,
    meta: &'a pb::ShardMetaRow,
}

impl Preparation<'_> {
    fn choose(&mut self, mut op: pb::WriteOp) -> Result<pb::ChosenOp, TableError> {
        let mut chosen = pb::ChosenOp::default();
        if let Some(Op::PutSmall(put)) = &op.op
            && let Err(error) = self.check_waiting(put)
        {
            chosen.refused = Some(error);
            return Ok(chosen);
        }
        if let Some(missing) = op.op.as_ref().and_then(|op| level::missing(self.meta.level, op)) {
            let what = format_args!("{missing} must wait until all hosts are upgraded");
            chosen.refused = Some(ShardError::UnsupportedVersion.with(what));
            return Ok(chosen);
        }
        if let Some(removal) = op.op.as_mut().and_then(removal_of) {
            removal.grace_ns = self.cluster.grace_ns();
        }
        let outcome = match &mut op.op {
            Some(Op::StartEden(op)) => self.start_eden(op, &mut chosen),
            Some(Op::ExtendEden(op)) => self.extend_eden(op, &mut chosen),
            Some(Op::ReplaceBlocks(op)) => self.replace_blocks(op, &mut chosen),
            Some(Op::CertifyEarly(op)) => self.verify(op.file, op.cookie, op.certify.as_mut(), &mut chosen),
            Some(Op::LinkEden(op)) => self.link_eden(op, &mut chosen),
            Some(Op::PlaceReplacements(op)) => self.place_replacements(op, &mut chosen),
            Some(Op::SwapBlocks(op)) => self.swap_blocks(op, &mut chosen),
            Some(Op::SwapContents(op)) => self.verify(op.eden, op.cookie, op.certify.as_mut(), &mut chosen),
            Some(Op::MoveToBlocks(op)) => self.verify(op.eden, op.cookie, op.certify.as_mut(), &mut chosen),
            Some(Op::SwapSpan(pb::SwapSpan {
                change:
                    Some(
                        SpanChange::Add(op)
                        | SpanChange::ToDisks(op)
                        | SpanChange::Refit(pb::Refit { blocks: Some(op), .. }),
                    ),
                ..
            })) => self.verify(op.eden, op.cookie, op.certify.as_mut(), &mut chosen),
            Some(Op::RenewLease(op)) => holds::check_renewal(self.view, op.lease, self.now),
            Some(Op::ForgetGarbage(op)) => self.forget_garbage(op).map_err(OpError::Refused),
            Some(
                Op::SkipNumbers(_)
                | Op::CountSpans(_)
                | Op::ExpireLease(_)
                | Op::ExpireReaderLease(_)
                | Op::RecallHold(_),
            ) => Err(ShardError::Unauthorized.bare().into()),
            _ => Ok(()),
        };
        match outcome {
            Ok(()) => chosen.op = Some(op),
            // A refused operation does not need to be logged, only its refusal.
            Err(OpError::Refused(error)) => chosen.refused = Some(error),
            Err(OpError::Failed(error)) => return Err(error),
        }
        Ok(chosen)
    }

    /// Declines waiting contents before they are logged.
    fn check_waiting(&self, op: &pb::PutSmall) -> Result<(), pb::Error> {
        let Some(layout) = op.moves_to else { return Ok(()) };
        waiting::check(self.meta, op, layout)?;
        waiting::check_disks(self.cluster, op.bytes.len() as u32, layout)
    }

    fn start_eden(&mut self, op: &mut pb::StartEden, chosen: &mut pb::ChosenOp) -> Result<(), OpError> {
        op.note = truncate_note(std::mem::take(&mut op.note));
        chosen.cookie = (self.entropy)().max(1);
        let Some(layout) = op.reserve else { return self.place(&mut op.span, SpanAttempt::First, chosen) };
        let wanted = reserved::fitted(self.cluster, reserved::wanted(op, layout)?, layout)?;
        Ok(self.services(&wanted, &layout_name(layout.data, layout.parity), chosen)?)
    }

    fn link_eden(&mut self, op: &mut pb::LinkEden, chosen: &mut pb::ChosenOp) -> Result<(), OpError> {
        let Some(contents) = &op.contents else {
            return self.verify(op.file, op.cookie, op.certify.as_mut(), chosen);
        };
        let proofs = op.certify.as_mut().map(|certify| std::mem::take(&mut certify.proofs));
        let file = (local(self.shard, op.file)?, self.eden(op.file, op.cookie)?);
        let span = reserved::filled(file, contents, self.now)?.pending.unwrap_or_default();
        let blocks = span.blocks.unwrap_or_default();
        reserved::check_disks(self.cluster, DiskPool::of(blocks.fit(), span.storage_class), &blocks.blocks)?;
        Ok(self.prove(&blocks, &proofs.unwrap_or_default(), &[], chosen)?)
    }

    fn extend_eden(&mut self, op: &mut pb::ExtendEden, chosen: &mut pb::ChosenOp) -> Result<(), OpError> {
        self.verify(op.file, op.cookie, op.certify.as_mut(), chosen)?;
        self.place(&mut op.span, if op.instead { SpanAttempt::Again } else { SpanAttempt::First }, chosen)
    }

    /// Places a span, or omits it so that its writer resends it in another layout or to a bucket.
    fn place(
        &mut self,
        span: &mut Option<pb::NewSpan>,
        attempt: SpanAttempt,
        chosen: &mut pb::ChosenOp,
    ) -> Result<(), OpError> {
        let Some(new) = span else { return Ok(()) };
        span::validate(new)?;
        let Some(pb::new_span::Body::Blocks(blocks)) = &mut new.body else { return Ok(()) };
        let pb::NewBlocks { storage_class, data, parity, .. } = *blocks;
        let avoid = std::mem::take(&mut blocks.avoid);
        let mut busy = std::mem::take(&mut blocks.busy);
        busy.truncate(BUSY_DISKS_MAX);
        let spills = std::mem::take(&mut blocks.spills);
        let block_size = span::block_size(blocks.stripes, blocks.cell_size);
        let mut wanted = PlacementRequest {
            avoid: &avoid,
            busy: &busy,
            ..PlacementRequest::new(storage_class, blocks.blocks.len(), block_size)
        };
        if let Some(mut limits) = blocks.fitting {
            let hardware = &self.cluster.hardware;
            if spills {
                // Require the full target parity, because spilling to a bucket is safer than writing to disks
                // with less parity.
                limits.parity_min =
                    limits.parity_min.max(hardware.goal(DiskPool::of(limits.fit(), storage_class)).parity);
            }
            let request = fitting::request(new.size, new.crc, storage_class, limits)?;
            let mut request = FitRequest { avoid: &avoid, keeps_reserve: spills, ..request };
            // If no layout fits without the avoided disks, use them after all. They failed for an earlier
            // span, and may have recovered since.
            if attempt == SpanAttempt::First
                && !avoid.is_empty()
                && !spills
                && hardware.fit(&request).is_err()
            {
                request.avoid = &[];
            }
            match fitting::fit(self.cluster, &request) {
                Ok(fitted) if fitted.layout == (pb::SpanLayout { storage_class, data, parity }) => {
                    wanted = PlacementRequest { avoid: request.avoid, ..wanted.fitted(&fitted) };
                }
                Err(error) if !spills => return Err(error.into()),
                other => {
                    chosen.layout = other.ok().map(|fitted| fitted.layout);
                    *span = None;
                    return Ok(());
                }
            }
        }
        if spills && !placement::has_room(self.cluster, &wanted) {
            *span = None;
            return Ok(());
        }
        Ok(self.services(&wanted, &layout_name(data, parity), chosen)?)
    }

    fn services(
        &mut self,
        wanted: &PlacementRequest<'_>,
        layout: &str,
        chosen: &mut pb::ChosenOp,
    ) -> Result<(), pb::Error> {
        let rotation = self.rotation.as_deref_mut();
        let mut placement = placement::choose_in_turn(self.cluster, wanted, self.entropy, rotation);
        if placement.is_none() && wanted.is_object() {
            // A bucket that has failed is tried again, perhaps through another host.
            placement =
                placement::choose(self.cluster, &PlacementRequest { avoid: &[], ..*wanted }, self.entropy);
        }
        let placement = placement.ok_or_else(|| {
            ShardError::NoBlockServices.with(placement::shortage(self.cluster, wanted, layout))
        })?;
        chosen.block_services = placement.services;
        chosen.under_spread = placement.under_spread;
        Ok(())
    }

    fn replace_blocks(
        &mut self,
        op: &mut pb::ReplaceBlocks,
        chosen: &mut pb::ChosenOp,
    ) -> Result<(), OpError> {
        let mut row = self.eden(op.file, op.cookie)?;
        let storage_class = row.pending.as_ref().map_or(0, |span| span.storage_class);
        let blocks = pending_blocks(&mut row)?;
        let indexes = check_indexes(&op.indexes, blocks.blocks.len())?;
        let mut holding = Vec::new();
        let mut avoid = std::mem::take(&mut op.avoid);
        for (index, block) in blocks.blocks.iter().enumerate() {
            let list = if indexes.contains(&index) { &mut avoid } else { &mut holding };
            list.push(block.block_service);
        }
        let block_size = span::block_size(blocks.stripes, blocks.cell_size);
        let wanted = PlacementRequest {
            holding: &holding,
            avoid: &avoid,
            ..PlacementRequest::new(storage_class, indexes.len(), block_size)
        };
        let wanted = wanted.beside(self.cluster, storage_class, blocks);
        self.services(&wanted, &layout_name(blocks.data, blocks.parity), chosen)?;
        Ok(())
    }

    fn place_replacements(
        &mut self,
        op: &mut pb::PlaceReplacements,
        chosen: &mut pb::ChosenOp,
    ) -> Result<(), OpError> {
        let meant = blocks_to_replace(self.shard, self.view, op)?;
        let avoid = std::mem::take(&mut op.avoid);
        let only = std::mem::take(&mut op.only);
        chosen.cookie = (self.entropy)().max(1);
        let elsewhere = [&avoid[..], &meant.replaced()].concat();
        let class = meant.span.storage_class;
        let blocks = &meant.blocks;
        let apart = PlacementRequest {
            holding: &meant.kept(),
            avoid: &elsewhere,
            only: &only,
            // An optional move must not put a block in a failure domain where it would be with more of the
            // span's blocks than in its current domain.
            per_domain: if only.is_empty() { usize::MAX } else { self.least_shared(&meant) },
            ..PlacementRequest::new(
                class,
                meant.indexes.len(),
                span::block_size(blocks.stripes, blocks.cell_size),
            )
        };
        // A damaged block may be rewritten to the disk that it is on, if there is no alternative.
        let anywhere = PlacementRequest { avoid: &avoid, ..apart };
        let cluster = self.cluster;
        let layout = layout_name(blocks.data, blocks.parity);
        let placed = self.services(&apart.beside(cluster, class, blocks), &layout, chosen);
        let placed =
            placed.or_else(|_| self.services(&anywhere.beside(cluster, class, blocks), &layout, chosen));
        let is_fitted = blocks.fit() != pb::Fit::Exact;
        if placed.is_err() && is_fitted && self.view.get(&schema::file_key(meant.file))?.is_none() {
            // Relax the placement constraints for an unfinished file, because only a published file can
            // switch to a narrower layout instead.
            return Ok(self.services(&anywhere, &layout, chosen)?);
        }
        Ok(placed?)
    }

    /// Returns the number of the span's blocks in the failure domain of a block that is being replaced. If
    /// several are being replaced, returns the minimum.
    fn least_shared(&self, meant: &BlocksToReplace) -> usize {
        let domain = |service: u64| self.cluster.services.get(&service).map(|service| service.domain);
        let shared = |service: u64| {
            let same = |block: &&pb::Block| domain(block.block_service) == domain(service);
            meant.blocks.blocks.iter().filter(same).count()
        };
        meant.replaced().into_iter().map(shared).min().unwrap_or(0)
    }

    fn swap_blocks(&mut self, op: &mut pb::SwapBlocks, chosen: &mut pb::ChosenOp) -> Result<(), OpError> {
        let proofs = std::mem::take(&mut op.proofs);
        let row = self.eden(op.eden, op.cookie)?;
        let blocks = row.replacement.and(row.pending).and_then(|pending| pending.blocks);
        // If the unfinished file has no replacement blocks, the error is reported when the command is
        // applied.
        let Some(blocks) = blocks else { return Ok(()) };
        Ok(self.prove(&blocks, &proofs, &[], chosen)?)
    }

    /// Keeps only the blocks in the request that are proven to be erased, or whose block service is
    /// permanently gone.
    fn forget_garbage(&self, op: &mut pb::ForgetGarbage) -> Result<(), pb::Error> {
        if !self.cluster.is_known() {
            return Err(ShardError::Busy.with("the block services are not known yet"));
        }
        op.blocks.retain_mut(|erased| {
            let proof = std::mem::take(&mut erased.proof);
            let service = BlockServiceId(erased.block_service);
            let block = BlockId(erased.block);
            if proof.is_empty() {
                return self.cluster.is_gone(service);
            }
            let key = self.cluster.key(service);
            key.is_some_and(|key| mac::matches(&mac::erase_proof(key, service, block), &proof))
        });
        if op.blocks.is_empty() && op.loans.is_empty() {
            return Err(ShardError::BadProof.with("no block is proven to be erased"));
        }
        Ok(())
    }

    /// Verifies the proofs of a certification against the span in progress, and records which blocks they
    /// prove, because the span may have other blocks by the time the command is applied (SH-14).
    fn verify(
        &mut self,
        file: u64,
        cookie: u64,
        certify: Option<&mut pb::CertifySpan>,
        chosen: &mut pb::ChosenOp,
    ) -> Result<(), OpError> {
        let Some(certify) = certify else { return Ok(()) };
        let proofs = std::mem::take(&mut certify.proofs);
        let row = self.eden(file, cookie)?;
        let Some(span) = row.pending.filter(|span| span.offset == certify.offset) else { return Ok(()) };
        let Some(blocks) = span.blocks else { return Ok(()) };
        Ok(self.prove(&blocks, &proofs, &row.moved, chosen)?)
    }

    /// Verifies the write proofs of blocks, one per block in order. `moved` lists the blocks that have since
    /// been moved and proven by others.
    fn prove(
        &self,
        blocks: &pb::Blocks,
        proofs: &[Bytes],
        moved: &[u32],
        chosen: &mut pb::ChosenOp,
    ) -> Result<(), pb::Error> {
        if proofs.len() != blocks.blocks.len() {
            let what = format_args!("{} proofs for {} blocks", proofs.len(), blocks.blocks.len());
            return Err(ShardError::BadProof.with(what));
        }
        let size = span::block_size(blocks.stripes, blocks.cell_size) as u32;
        for (index, (block, proof)) in blocks.blocks.iter().zip(proofs).enumerate() {
            let service = BlockServiceId(block.block_service);
            let id = BlockId(block.block);
            let key = self.cluster.key(service).ok_or_else(|| {
                ShardError::Busy.with(format_args!("the key of block service {service} is not known yet"))
            })?;
            let is_moved = moved.contains(&(index as u32));
            if !is_moved && !mac::matches(&mac::write_proof(key, service, id, size, block.crc), proof) {
                return Err(ShardError::BadProof.with(format_args!("block {index}")));
            }
            chosen.proven_blocks.push(block.block);
        }
        Ok(())
    }

    /// Loads the row of an unfinished file, like [`crate::context::Context::eden`], but from the leader's
    /// view.
    fn eden(&self, file: u64, cookie: u64) -> Result<pb::EdenRow, OpError> {
        of_writer(self.view, local(self.shard, file)?, cookie, self.now)
    }
}
