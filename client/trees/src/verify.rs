//! Reads every block of files, including parity, and reports anything that differs from what was written.

mod history;

use std::collections::HashSet;
use std::sync::Arc;

use eggs_client::{Entry, Metadata, Verified};
use eggs_proto::{InodeId, Time};
use parking_lot::Mutex;

use crate::deleted_path::is_absent;
use crate::options::options;
use crate::pages::{self, PageVisitor, PagedDirectory};
use crate::path::stat_behind_links;
use crate::run::OperationRun;
use crate::transfer::TransferMemoryBudget;
use crate::{ClusterPath, Error, Event, Hint, Operation, Result, TreePath, Trees};

/// Maximum memory for verifying one file. This covers the portion of a span's blocks that is decoded at a
/// time.
const FILE_BYTES_MAX: u64 = 32 << 20;

options! {
    /// Options of [`Trees::verify`]. All are off by default.
    pub struct VerifyOptions {
        /// Verifies directories recursively.
        recursive: bool,
        /// Does not report missing and damaged blocks to the registry, which would have them repaired.
        no_repair: bool,
        /// Verifies deleted files and earlier versions too. A path may then name a deleted entry, also in a
        /// deleted directory.
        history: bool,
    }
}

/// Summary of what [`Trees::verify`] has read and found.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Verification {
    pub files: u64,
    /// Number of files with at least one problem.
    pub files_damaged: u64,
    /// Number of files that cannot be read completely.
    pub files_lost: u64,
    /// Whether a file that cannot be read completely has blocks on unreachable disks, so that it may become
    /// readable again.
    pub may_come_back: bool,
    pub faults: u64,
    pub bytes: u64,
    pub spans: u64,
    pub blocks: u64,
    /// Total size of the blocks, including parity.
    pub block_bytes: u64,
    /// Number of paths that could not be verified.
    pub refused: u64,
}

impl Verification {
    fn add(&mut self, file: &Verified) {
        self.files += 1;
        self.files_damaged += u64::from(!file.findings.is_empty());
        self.files_lost += u64::from(file.lost);
        self.may_come_back |= file.lost && file.findings.iter().any(|found| found.kind == "unreachable");
        self.faults += file.findings.len() as u64;
        self.bytes += file.bytes;
        self.spans += file.spans;
        self.blocks += file.blocks;
        self.block_bytes += file.block_bytes;
    }
}

impl Trees {
    /// Reads all blocks of files, and checks their CRCs and their parity. Reports [`Event::Verified`] for
    /// each file, and [`Event::VerifiedVersion`] for each one in history.
    ///
    /// Damage is not an error: see [`Verification::faults`]. Links at the end of `paths` are followed.
    pub fn verify<'a>(
        &'a self,
        paths: &'a [ClusterPath],
        options: &'a VerifyOptions,
    ) -> Operation<'a, Verification> {
        Box::pin(async move {
            let run = OperationRun::new(self);
            let options = options.clone();
            let verifier = Arc::new(VerifyTree {
                run,
                options,
                budget: TransferMemoryBudget::new(),
                sum: Mutex::default(),
                anchors: Mutex::default(),
            });
            let result = verifier.paths(paths).await;
            verifier.run.finish(result, *verifier.sum.lock())
        })
    }
}

struct VerifyTree {
    run: OperationRun,
    options: VerifyOptions,
    budget: TransferMemoryBudget,
    sum: Mutex<Verification>,
    /// The hidden directories (anchors) of hard-linked files whose history the walk has already visited.
    anchors: Mutex<HashSet<InodeId>>,
}

struct FileToVerify {
    path: TreePath,
    inode: InodeId,
    size: u64,
    /// When the file was deleted or replaced. Set only for a file in history.
    died_at: Option<Time>,
}

impl VerifyTree {
    async fn paths(self: &Arc<Self>, paths: &[ClusterPath]) -> Result {
        let view = self.run.client().at(Time::ZERO);
        let mut files = Vec::new();
        let mut trees = Vec::new();
        let mut accepted = Vec::new();
        for path in paths {
            let found = match stat_behind_links(&view, path).await {
                Ok(found) if found.is_directory() && !self.options.recursive => Err(is_directory(path)),
                found => found,
            };
            match found {
                Ok(found) if found.is_directory() => {
                    trees.push(PagedDirectory::root(found.inode, path.into(), ()));
                }
                Ok(Metadata { inode, size, .. }) => {
                    files.push(FileToVerify { path: path.into(), inode, size, died_at: None });
                }
                Err(error) if self.options.history && is_absent(error.refusal()) => {}
                Err(error) => {
                    self.run.tolerate(self.refused(&path.into(), error))?;
                    continue;
                }
            }
            accepted.push(path);
        }
        self.files(files).await?;
        self.run.is_refused(pages::visit(self.clone(), &view, trees, &self.run).await)?;
        // Verify history last, to include files that were deleted in the meantime.
        for path in accepted.into_iter().filter(|_| self.options.history) {
            self.run.is_refused(self.history(path).await)?;
        }
        Ok(())
    }

    /// Counts and reports a path that could not be verified.
    fn refused(&self, path: &TreePath, error: Error) -> Error {
        self.sum.lock().refused += 1;
        self.run.report(Event::NotVerified { path, error: &error }).err().unwrap_or(error)
    }

    /// Verifies the files. Returns true if one was refused.
    async fn files(&self, files: Vec<FileToVerify>) -> Result<bool> {
        self.run.progress().expect_bytes(files.iter().map(|file| file.size).sum());
        self.run.each(files, |file| self.file(file)).await
    }

    async fn file(&self, FileToVerify { path, inode, size, died_at }: FileToVerify) -> Result {
        let _room = self.budget.reserve((2 * size).min(FILE_BYTES_MAX)).await;
        let mut counter = self.run.progress().counter(0, 1.0);
        let verified = match self.run.client().verify(inode, !self.options.no_repair, &mut counter).await {
            // The file was removed after it was listed.
            Err(error) if error.is_not_found() => return Ok(()),
            verified => verified.map_err(|error| self.refused(&path, Error::of(&path, error)))?,
        };
        self.run.progress().files(1);
        self.sum.lock().add(&verified);
        let path = &path;
        let verified = &verified;
        self.run.report(match died_at {
            Some(died_at) => Event::VerifiedVersion { path, died_at, verified },
            None => Event::Verified { path, verified },
        })
    }
}

fn is_directory(path: &ClusterPath) -> Error {
    Error::refused(path, "is a directory").with_hint(Hint::VerifyRecursively)
}

impl PageVisitor for VerifyTree {
    type State = ();
    const NEEDS_EVERY_DIRECTORY: bool = false;

    fn below(&self, _: &PagedDirectory, _: &Entry) -> Option<()> {
        Some(())
    }

    async fn page(&self, node: &PagedDirectory, entries: Vec<Entry>) -> Result<bool> {
        let file = |entry: Entry| FileToVerify {
            path: node.path.join(&entry.name),
            inode: entry.target,
            size: entry.metadata.map_or(0, |found| found.size),
            died_at: None,
        };
        let files = entries.into_iter().filter(|entry| entry.target.is_file()).map(file).collect();
        self.files(files).await
    }

    fn not_listed(&self, path: &TreePath, error: Error) -> Error {
        self.refused(path, error)
    }
}
