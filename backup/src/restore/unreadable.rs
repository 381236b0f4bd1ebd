//! Counts the live files that cannot be read from the disks and buckets given to a restore.
//!
//! A file's directory entry, and the files whose contents it shares, may be on other shards. The relevant
//! data of each shard is therefore written to temporary files, which are joined at the end. Only the ids of
//! unreadable files are kept in memory.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;

use eggs_machine::Table;
use eggs_proto::{ShardId, pb};
use eggs_shard::inventory;

use crate::error::Result;
use crate::folder::{RecordReader, RecordWriter, WorkFolder};

/// Maximum number of ids of unreadable files to keep in memory. They take about 100 MiB.
const FILES_MAX: usize = 4 << 20;

/// The number of live files with contents that are on none of the given disks and buckets.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct UnreadableFiles {
    pub files: u64,
    /// Whether `files` is only a lower bound, because there were too many unreadable files to count.
    pub may_be_more: bool,
}

#[derive(Debug)]
pub(super) struct UnreadableCounter {
    pub folder: Arc<WorkFolder>,
    /// Ids of the disks and buckets that were given to the restore.
    pub given: BTreeSet<u64>,
}

/// The lists of files that are written for each shard. Each record holds a file id. A record in `Borrowers`
/// also holds the id of the source file whose data that file shares.
#[derive(Debug, Clone, Copy)]
enum FileListKind {
    Lacking,
    Borrowers,
    Living,
}

impl UnreadableCounter {
    pub fn note_shard(&self, shard: ShardId, view: &dyn Table) -> Result {
        let mut lacking = RecordWriter::create(self.path(FileListKind::Lacking, shard))?;
        inventory::spans(view, |file, _, span| match &span.blocks {
            Some(blocks) if !self.is_readable(blocks) => lacking.push(&[file.0], &[]),
            _ => Ok(()),
        })?;
        let mut borrowers = RecordWriter::create(self.path(FileListKind::Borrowers, shard))?;
        inventory::borrowers(view, |file, lender| borrowers.push(&[file.0, lender.0], &[]))?;
        let mut living = RecordWriter::create(self.path(FileListKind::Living, shard))?;
        inventory::living_files(view, |file| living.push(&[file.0], &[]))?;
        [lacking, borrowers, living].into_iter().try_for_each(RecordWriter::finish)
    }

    /// Counts the unreadable files. Call this after `note_shard` has run for every shard. A file also counts
    /// as unreadable if it shares data with a source file (lender) that has a missing span.
    pub fn count(&self) -> Result<UnreadableFiles> {
        let mut lacking = BTreeSet::new();
        let add = |lacking: &mut BTreeSet<u64>, file| lacking.len() < FILES_MAX && lacking.insert(file);
        self.read(FileListKind::Lacking, |[file]| _ = add(&mut lacking, file))?;
        if lacking.is_empty() {
            return Ok(UnreadableFiles::default());
        }
        // A file can share the data of a source file (lender) that in turn shares another file's data. Each
        // pass follows these chains one step further. The chains are short, so few passes are needed.
        let mut has_grown = true;
        while std::mem::take(&mut has_grown) {
            self.read(FileListKind::Borrowers, |[file, lender]| {
                has_grown |= lacking.contains(&lender) && add(&mut lacking, file);
            })?;
        }
        let mut unreadable = UnreadableFiles { files: 0, may_be_more: lacking.len() == FILES_MAX };
        // Remove each id as it is counted, because a file that is being moved has two names and must count
        // only once.
        self.read(FileListKind::Living, |[file]| unreadable.files += u64::from(lacking.remove(&file)))?;
        Ok(unreadable)
    }

    fn is_readable(&self, blocks: &pb::Blocks) -> bool {
        let given = blocks.blocks.iter().filter(|block| self.given.contains(&block.block_service));
        given.count() >= blocks.data as usize
            || blocks.copy.as_deref().is_some_and(|copy| self.is_readable(copy))
    }

    fn read<const N: usize>(&self, list: FileListKind, mut each: impl FnMut([u64; N])) -> Result {
        for shard in ShardId::all() {
            let mut records = RecordReader::open(self.path(list, shard))?;
            while let Some((record, _)) = records.read()? {
                each(record);
            }
        }
        Ok(())
    }

    fn path(&self, list: FileListKind, shard: ShardId) -> PathBuf {
        self.folder.path().join(format!("{shard}.{list:?}"))
    }
}
