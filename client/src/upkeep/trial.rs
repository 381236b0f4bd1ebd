//! Trial files, which are stored, read back and abandoned to test whether a layout works.
//!
//! A trial file never gets a name, so it leaves nothing in a directory or its history, however the program
//! ends. The janitor erases its blocks as it does for any abandoned file.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::BytesMut;
use eggs_client_core::crc::Crc;
use eggs_client_core::layout::{Rules, Storage};
use eggs_client_core::span::StoredSpan;
use eggs_proto::policy::{class_name, layout_name};

use super::Upkeep;
use crate::contents::eden::{EdenFile, PreparedSpan, SpareBuffers};
use crate::contents::local_file::blocking;
use crate::error::{ClientError, Result};
use crate::names::by_path::file_attributes;
use crate::{CreateOptions, Directory, Verified};

/// The note that the shard keeps with a trial file.
const WHAT: &str = "a trial file";

impl Upkeep {
    /// Returns the layouts that files in a directory can have, such as `4+2 on FLASH`, keyed by the size of
    /// the smallest file with that layout.
    pub fn layouts(directory: &Directory) -> BTreeMap<u32, String> {
        let policies = directory.policies();
        let spans = || policies.span.iter().flat_map(|span| &span.rules);
        let blocks = || policies.block.iter().flat_map(|block| &block.rules);
        // The applicable layout rule can change only just above one of these file sizes.
        let of_blocks =
            spans().flat_map(|span| blocks().map(|block| block.max_size.saturating_mul(span.data)));
        let mut limits: Vec<u32> = spans().map(|span| span.max_size).chain(of_blocks).chain([0]).collect();
        limits.sort_unstable();
        let mut layouts = BTreeMap::new();
        for size in limits.into_iter().map(|limit| limit.saturating_add(1)) {
            if let Some(name) = name_of(&directory.rules, size)
                && layouts.values().all(|known| *known != name)
            {
                layouts.insert(size, name);
            }
        }
        layouts
    }

    /// Stores a single-span trial file according to the policies of a directory, reads all its blocks back,
    /// and returns any problems with them. An inline file has no blocks, so its size and checksum are read
    /// back from the shard.
    ///
    /// # Errors
    /// Fails if the file cannot be stored.
    pub async fn try_file(&self, directory: &Directory, size: u32) -> Result<Verified> {
        Ok(self.try_layout(directory, size).await?.1)
    }

    /// Works like [`Upkeep::try_file`], and also returns the name of the layout that the file got, such as
    /// `mirror2`. That layout is narrower than the usual one while drives are missing.
    ///
    /// # Errors
    /// The file cannot be stored.
    pub async fn try_layout(&self, directory: &Directory, size: u32) -> Result<(String, Verified)> {
        let mut eden = EdenFile::new(directory, WHAT.into(), file_attributes(&CreateOptions::default()));
        let verified = self.store_and_read(&mut eden, directory.rules.clone(), size).await;
        eden.abandon().await;
        verified
    }

    async fn store_and_read(
        &self,
        eden: &mut EdenFile,
        rules: Arc<Rules>,
        size: u32,
    ) -> Result<(String, Verified)> {
        let prepare = move || {
            // The byte pattern repeats with a prime period, so that neighbouring cells differ.
            let contents: BytesMut = (1..=251u8).cycle().take(size as usize).collect();
            PreparedSpan::new(contents, &rules, &mut SpareBuffers::default())
        };
        let span = blocking(prepare).await??;
        let mut spare = SpareBuffers::default();
        eden.push(span, &mut spare).await?;
        eden.settle_last().await?;
        // The shard shows a span's blocks to the writer only until they are certified.
        let (file, uncertified) = eden.stat().await?;
        let mut verified = Verified::default();
        let blocks = uncertified.pending.as_ref().and_then(|span| span.blocks.as_ref());
        let layout =
            blocks.map_or_else(|| layout_name(0, 0), |blocks| layout_name(blocks.data, blocks.parity));
        if let Some(span) = uncertified.pending {
            let span = Arc::new(StoredSpan::from_wire(span).map_err(ClientError::protocol)?);
            self.client.verify_span(file, &span, false, &mut verified).await;
        }
        // Pushing a second span makes the shard check the disks' proofs for the first span.
        eden.push(PreparedSpan::zeros(1)?, &mut spare).await?;
        let (_, stored) = eden.stat().await?;
        if Crc::new(stored.crc, stored.size) != eden.sum() {
            return Err(ClientError::protocol("the shard's contents differ from what was written"));
        }
        Ok((layout, verified))
    }
}

/// Returns the name of the layout for a file of this size, or `None` if the file has several spans.
fn name_of(rules: &Rules, size: u32) -> Option<String> {
    Some(match rules.storage(size).ok()? {
        Storage::Inline => layout_name(0, 0),
        Storage::Blocks { layout, storage_class } => {
            let name = layout_name(layout.data() as u32, layout.parity() as u32);
            format!("{name} on {}", class_name(storage_class.into()))
        }
    })
}
