//! The structure of a file: its holes, and the ranges whose data comes from other files.

use eggs_client_core::pieces::Source;
use eggs_proto::InodeId;
use futures_util::future::BoxFuture;

use super::FileReader;
use crate::Client;
use crate::contents::resolver::EXTENTS_MAX;
use crate::error::Result;

/// One range of a file that shares data with other files ([`Client::pieces`]).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Piece {
    pub offset: u64,
    pub size: u64,
    pub crc: u32,
    /// The file that has the bytes, and the offset in that file's contents. If the source is this file
    /// itself, the offset is in its spans. `None` for a hole.
    pub source: Option<(InodeId, u64)>,
}

/// # Reading files
impl Client {
    /// Returns the ranges (pieces) that make up a file with shared data. The list is empty if the file's
    /// contents are simply its own [spans](Client::spans).
    pub fn pieces(&self, file: InodeId) -> BoxFuture<'_, Result<Vec<Piece>>> {
        Box::pin(async move {
            if file.special_file().is_some() {
                return Ok(Vec::new());
            }
            let pieces = self.open_inode(file).await?.resolver().ask(|catalog| catalog.pieces(file)).await?;
            let pieces = pieces.iter().map(|piece| Piece {
                offset: piece.start.length,
                size: piece.sum.length,
                crc: piece.sum.value,
                source: match piece.source {
                    Source::Zeros => None,
                    Source::Own => Some((file, piece.before.length)),
                    Source::Lender(lender) => Some((lender, piece.before.length)),
                },
            });
            Ok(pieces.collect())
        })
    }
}

impl FileReader {
    /// The first offset from `offset` on that is not in a hole; the size of the file if there is none.
    pub fn next_data(&self, offset: u64) -> BoxFuture<'_, Result<u64>> {
        Box::pin(self.seek(offset, false))
    }

    /// The first offset from `offset` on that is in a hole; the size of the file if there is none. A hole is
    /// zeros that are not stored.
    pub fn next_hole(&self, offset: u64) -> BoxFuture<'_, Result<u64>> {
        Box::pin(self.seek(offset, true))
    }

    async fn seek(&self, mut offset: u64, hole: bool) -> Result<u64> {
        // Start with a small lookup, because the result is often nearby.
        let mut limit = 1;
        while offset < self.size() {
            for extent in self.resolver().extents(offset..self.size(), limit).await? {
                if extent.stored().is_none() == hole {
                    return Ok(offset);
                }
                offset += extent.length();
            }
            limit = EXTENTS_MAX.min(limit * 4);
        }
        Ok(self.size())
    }
}
