//! Implements `copy_file_range`. The target's draft refers to the source's data in the cluster, and the
//! published version shares that data. Only unpublished changes of the source on this host are actually
//! copied.
//!
//! Returning `EOPNOTSUPP` makes the kernel read and write the bytes itself.

use std::ops::Range;
use std::sync::Arc;

use eggs_mount_core::file::WriteKind;
use eggs_mount_core::file::draft::{Origin, Part, Source};
use eggs_mount_core::file::plan::{Plan, PlanStep};
use eggs_mount_core::{Errno, HandleId, NodeId};

use crate::dispatch::RunningMount;
use crate::write::file::{Borrow, WritableFile};
use crate::write::sources::{ContentSources, StoredVersion};

/// Minimum length of a range that is shared instead of copied. Sharing takes more requests, and keeps the
/// whole source file from being garbage collected.
const BORROWED_BYTES_MIN: u64 = 64 << 10;

impl RunningMount {
    /// Copies a range of an open file to `offset` in the target. Returns the number of bytes copied, which is
    /// short at the end of the source or after an error.
    pub async fn copy(
        &self,
        (from, range): ((NodeId, HandleId), Range<u64>),
        (node, handle): (NodeId, HandleId),
        offset: u64,
    ) -> Result<u64, Errno> {
        let target = self.writable.get(node).ok_or(Errno::BADF)?;
        let place = self.names().open_version(node).ok_or(Errno::OPNOTSUPP)?.place;
        let directory = self.writable.shared.directory(place.directory).await;
        if !directory.is_ok_and(|directory| directory.shares_contents()) {
            return Err(Errno::OPNOTSUPP);
        }
        let (parts, sources) = self.parts(from, range.clone()).await?;
        let plan = Plan::new(parts);
        let mut copied = 0;
        for step in plan.steps(BORROWED_BYTES_MIN) {
            let end = step.end() - range.start;
            let to = offset.saturating_add(copied)..offset.saturating_add(end);
            match self.copy_step(step, &sources, (&target, handle), to).await {
                Ok(()) => copied = end,
                Err(errno) if copied == 0 => return Err(errno),
                Err(_) => break,
            }
        }
        Ok(copied)
    }

    /// Returns where the bytes of a range of an open file are stored.
    async fn parts(
        &self,
        (node, handle): (NodeId, HandleId),
        range: Range<u64>,
    ) -> Result<(Vec<Part>, ContentSources), Errno> {
        if let Some(file) = self.writable.get(node) {
            return file.parts(range).await;
        }
        // The handle may belong to a previous mount process.
        let reader = self.files.get(handle).ok_or(Errno::IO)?.reader.clone();
        reader.hold();
        if range.start == 0 {
            self.read_small_files_ahead(node, BORROWED_BYTES_MIN - 1);
            self.kept().awaited(reader.inode()).await;
        }
        let source = Source { origin: Origin::Base, at: range.start };
        let range = range.start..range.end.min(reader.size());
        let parts = Vec::from_iter((!range.is_empty()).then_some(Part { range, source }));
        Ok((
            parts,
            ContentSources::of(StoredVersion::published(&self.writable.shared, reader.inode(), Some(reader))),
        ))
    }

    async fn copy_step(
        &self,
        step: PlanStep,
        sources: &ContentSources,
        (target, handle): (&WritableFile, HandleId),
        to: Range<u64>,
    ) -> Result<(), Errno> {
        match step {
            PlanStep::Hole { .. } => target.zero(handle, to, false).await,
            PlanStep::Borrow(Part { source, .. }) => {
                let version = Arc::clone(sources.version(source.origin)?);
                target.borrow(Borrow { handle, range: to, version, at: source.at }).await
            }
            PlanStep::Bytes(parts) => {
                let data = sources
                    .read(&parts, &self.writable.shared.recent)
                    .await
                    .map_err(|failure| failure.errno())?;
                target.write(handle, to.start, data, WriteKind::AtOffset).await
            }
        }
    }
}
