//! Reads every block of a file, with all parity, and checks it against all checksums in the metadata.
//!
//! Memory: two rounds of [`ROUND_BYTES`] of one span.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use eggs_client_core::crc::Crc;
use eggs_client_core::read::{BadBlock, Damage, Fetch, FetchFailure, take_bytes};
use eggs_client_core::span::{Body, StoredBlock, StoredSpan, check_page};
use eggs_client_core::verify::{VerifySpan, Wrong};
use eggs_proto::{BlockId, BlockServiceId, InodeId, ShardError, pb};
use futures_util::future::{BoxFuture, join_all};
use tokio::time::sleep;

use crate::Client;
use crate::error::{ClientError, Result};
use crate::types::Metadata;

/// Number of bytes fetched in one round, summed over all blocks of a span.
const ROUND_BYTES: usize = 16 << 20;
/// Number of attempts for a block service that does not respond, with pauses in between.
const TRIES: u32 = 4;
const PAUSE: Duration = Duration::from_millis(250);
/// The report of a lost file names at most this many of the files that share its data (borrowers).
const BORROWERS_NAMED_MAX: u32 = 16;

/// A problem found in a file.
#[derive(Debug, Clone)]
pub struct Finding {
    /// The offset of the span in the file that owns it, which may be a source of shared data (a lender).
    /// `None` if the finding is about the whole file.
    pub span: Option<u64>,
    /// The index of the block in the span, its block service, and its id; `None` if the finding is about the
    /// whole span.
    pub block: Option<(usize, BlockServiceId, BlockId)>,
    /// One of "missing", "corrupt", "unreachable", "parity", "crc" and "lost".
    pub kind: &'static str,
    /// A human-readable description.
    pub message: String,
}

/// The result of a verification.
#[derive(Debug, Clone, Default)]
pub struct Verified {
    pub findings: Vec<Finding>,
    /// Bytes of the file.
    pub bytes: u64,
    pub spans: u64,
    pub blocks: u64,
    /// Bytes read from block services, including parity.
    pub block_bytes: u64,
    /// Whether some of the file's bytes are lost.
    pub lost: bool,
}

/// # Checking a file
impl Client {
    /// Verifies a file. If `report` is set, missing and damaged blocks are reported to the registry, so that
    /// they are repaired. `progress` gets the number of bytes verified so far.
    ///
    /// # Errors
    /// Fails only if the metadata cannot be read. Problems with the file are returned as findings.
    pub fn verify<'a>(
        &'a self,
        file: InodeId,
        report: bool,
        progress: &'a mut (dyn FnMut(u64) + Send),
    ) -> BoxFuture<'a, Result<Verified>> {
        Box::pin(async move {
            let metadata = self.stat_inode(file).await?;
            if !metadata.is_file() {
                return Err(ClientError::Invalid(format!("inode {file} is not a file")));
            }
            let mut verified = Verified::default();
            let checked = match self.pieces(file).await {
                Ok(pieces) if pieces.is_empty() => {
                    self.verify_plain(&metadata, report, &mut verified, progress).await
                }
                Ok(_) => self.verify_pieces(file, report, &mut verified, progress).await,
                Err(error) => Err(error),
            };
            match checked {
                Ok(Some(found)) if Some(found) != metadata.crc => {
                    let expected = metadata.crc.unwrap_or_default();
                    let words = format!(
                        "the file's CRC is {expected:#010x}, but the CRC of its spans is {found:#010x}"
                    );
                    verified.note(None, None, "crc", words);
                }
                Ok(_) => {}
                Err(ClientError::Corrupt { what, .. }) => verified.lose("crc", what),
                Err(ClientError::DataLost { missing, .. }) => verified.lose("lost", missing),
                Err(error) if error.is_lender_gone() => {
                    verified.lose("lost", ShardError::NoLender.to_string());
                }
                Err(error) => return Err(error),
            }
            if verified.lost {
                self.name_borrowers(file, &mut verified).await;
            }
            Ok(verified)
        })
    }

    /// Verifies a file without shared ranges (pieces). Returns the CRC of the contents, if it is known.
    async fn verify_plain(
        &self,
        metadata: &Metadata,
        report: bool,
        verified: &mut Verified,
        progress: &mut (dyn FnMut(u64) + Send),
    ) -> Result<Option<u32>> {
        let spans = check_page(self.spans(metadata.inode).await?, 0, false, metadata.size, true);
        let Ok(spans) = spans.inspect_err(|error| verified.lose("crc", error.to_string())) else {
            return Ok(None);
        };
        let mut sum = Crc::default();
        for span in spans {
            sum = sum.then(Crc::new(span.crc, span.size.into()));
            self.verify_any_span(metadata.inode, &Arc::new(span), report, verified).await;
            verified.bytes = sum.length;
            progress(verified.bytes);
        }
        Ok(Some(sum.value))
    }

    /// Verifies every span that stores bytes of the file. Then reads the file, to check that its shared
    /// ranges (pieces) point to the right bytes.
    async fn verify_pieces(
        &self,
        file: InodeId,
        report: bool,
        verified: &mut Verified,
        progress: &mut (dyn FnMut(u64) + Send),
    ) -> Result<Option<u32>> {
        let reader = self.open_inode(file).await?;
        let mut resolver = reader.resolver().clone();
        let size = reader.size();
        for (owner, span) in resolver.spans(0..size).await? {
            let known = verified.findings.len();
            self.verify_any_span(owner, &span, report, verified).await;
            for finding in verified.findings[known..].iter_mut().filter(|_| owner != file) {
                finding.message += &format!(" (shared from inode {owner})");
            }
            verified.bytes = size.min(verified.bytes + u64::from(span.size));
            progress(verified.bytes);
        }
        verified.bytes = size;
        progress(size);
        if verified.lost {
            return Ok(None);
        }
        (resolver.reading.reports, resolver.reading.uses_cache) = (report, false);
        let mut sum = Crc::default();
        resolver.read_sum(0..size, &mut sum).await.map(|()| Some(sum.value))
    }

    /// Adds a finding that names the files that share this file's data (borrowers), since they may have lost
    /// bytes too. Shards of earlier versions reject the request for that list.
    async fn name_borrowers(&self, file: InodeId, verified: &mut Verified) {
        let request = pb::ListLoans { lender: file.0, after_borrower: 0, limit: BORROWERS_NAMED_MAX };
        let loans = self.shared.ask_about(file, request).await.unwrap_or_default();
        let mut names =
            loans.borrowers.iter().map(|&borrower| InodeId(borrower).to_string()).collect::<Vec<_>>();
        names.extend(loans.more.then(|| "and more".to_owned()));
        if !names.is_empty() {
            verified.lose("lost", format!("other files share its data: inode {}", names.join(", ")));
        }
    }

    async fn verify_any_span(
        &self,
        file: InodeId,
        span: &Arc<StoredSpan>,
        report: bool,
        verified: &mut Verified,
    ) {
        verified.spans += 1;
        match &span.body {
            Body::Zeros if span.crc != Crc::of_zeros(span.size.into()).value => {
                verified.note(
                    Some(span),
                    None,
                    "crc",
                    "its CRC does not match its all-zero contents".to_owned(),
                );
            }
            Body::Inline(bytes) if crc32fast::hash(bytes) != span.crc => {
                verified.lost = true;
                verified.note(Some(span), None, "crc", "its inline bytes are corrupt".to_owned());
            }
            Body::Zeros | Body::Inline(_) => {}
            Body::Blocks { .. } => {
                // The span is lost only if the disks and the bucket have both lost it.
                let was_lost = verified.lost;
                let mut is_lost = true;
                let known = verified.findings.len();
                for set in std::iter::once(span).chain(&span.copy) {
                    verified.lost = false;
                    self.verify_span(file, set, report, verified).await;
                    is_lost &= verified.lost;
                }
                verified.lost = was_lost || is_lost;
                if !is_lost {
                    verified.forget_loss_since(known);
                }
            }
        }
    }

    pub(crate) async fn verify_span(
        &self,
        file: InodeId,
        span: &Arc<StoredSpan>,
        report: bool,
        verified: &mut Verified,
    ) {
        let (Some(mut machine), Body::Blocks { blocks, .. }) = (VerifySpan::new(span.clone()), &span.body)
        else {
            return;
        };
        let layout = machine.layout();
        let cell = layout.cell_size();
        let step = (ROUND_BYTES / (layout.blocks() * cell)).max(1);
        let mut given_up = vec![false; blocks.len()];
        let mut damaged: Vec<Option<Damage>> = vec![None; blocks.len()];
        verified.blocks += blocks.len() as u64;
        for first in (0..layout.stripes()).step_by(step) {
            let stripes = first..layout.stripes().min(first + step);
            let fetches = blocks.iter().enumerate().map(|(n, block)| {
                let skip = given_up[n];
                let stripes = stripes.clone();
                async move {
                    if skip { None } else { Some(self.verify_fetch(n, block, cell, stripes).await) }
                }
            });
            let mut pieces: Vec<Option<VecDeque<Bytes>>> = Vec::with_capacity(blocks.len());
            for (n, fetched) in join_all(fetches).await.into_iter().enumerate() {
                let found = match fetched {
                    None => None,
                    Some(Ok(found)) => {
                        verified.block_bytes += (stripes.len() * cell) as u64;
                        Some(VecDeque::from(found))
                    }
                    Some(Err(FetchFailure::Damaged(damage))) => {
                        given_up[n] = damage != Damage::Corrupt;
                        verified.damaged(span, n, &blocks[n], damage, &mut damaged);
                        match damage {
                            Damage::Corrupt => {
                                Some(self.fetch_cells_singly(n, &blocks[n], cell, stripes.clone()).await)
                            }
                            Damage::Missing => None,
                        }
                    }
                    Some(Err(FetchFailure::Refused(why) | FetchFailure::Unreachable(why))) => {
                        given_up[n] = true;
                        verified.note(Some(span), Some((n, &blocks[n])), "unreachable", why);
                        None
                    }
                };
                pieces.push(found);
            }
            for _ in stripes {
                let cells =
                    pieces.iter_mut().map(|block| block.as_mut().map(|block| take_bytes(block, cell)));
                machine.stripe(&cells.collect::<Vec<_>>());
            }
        }
        for wrong in machine.end() {
            verified.wrong(span, blocks, wrong, &mut damaged);
        }
        for (index, damage) in damaged.into_iter().enumerate() {
            if let (true, Some(damage)) = (report, damage) {
                let StoredBlock { service, block, .. } = blocks[index];
                self.shared.report(file, &BadBlock { index, service, block, damage });
            }
        }
    }

    /// Fetches the cells of a corrupt block one by one, because the intact cells are still usable (CL-2).
    /// Unreadable cells are replaced by zeros, which then fail their CRC checks.
    async fn fetch_cells_singly(
        &self,
        index: usize,
        block: &StoredBlock,
        cell: usize,
        stripes: Range<usize>,
    ) -> VecDeque<Bytes> {
        let mut pieces = VecDeque::new();
        for stripe in stripes {
            let fetched = self.verify_fetch(index, block, cell, stripe..stripe + 1).await;
            pieces.extend(fetched.unwrap_or_else(|_| vec![vec![0; cell].into()]));
        }
        pieces
    }

    async fn verify_fetch(
        &self,
        index: usize,
        block: &StoredBlock,
        cell: usize,
        stripes: Range<usize>,
    ) -> Result<Vec<Bytes>, FetchFailure> {
        let fetch = Fetch {
            id: 0,
            index,
            service: block.service,
            block: block.block,
            offset: (stripes.start * cell) as u32,
            length: (stripes.len() * cell) as u32,
        };
        for _ in 1..TRIES {
            match self.shared.fetch_block(fetch).await {
                Err(FetchFailure::Unreachable(_)) => sleep(PAUSE).await,
                answer => return answer,
            }
        }
        self.shared.fetch_block(fetch).await
    }
}

impl Verified {
    fn lose(&mut self, kind: &'static str, message: String) {
        self.lost = true;
        self.note(None, None, kind, message);
    }

    /// Removes the "lost" findings from index `first` on, if other findings in that range describe what is
    /// wrong with the blocks.
    fn forget_loss_since(&mut self, first: usize) {
        let mut found = self.findings.split_off(first);
        if found.iter().any(|finding| finding.kind != "lost") {
            found.retain(|finding| finding.kind != "lost");
        }
        self.findings.append(&mut found);
    }

    fn note(
        &mut self,
        span: Option<&StoredSpan>,
        block: Option<(usize, &StoredBlock)>,
        kind: &'static str,
        message: String,
    ) {
        let block = block.map(|(n, block)| (n, block.service, block.block));
        self.findings.push(Finding { span: span.map(|span| span.offset), block, kind, message });
    }

    /// Reports a bad block once.
    fn damaged(
        &mut self,
        span: &StoredSpan,
        n: usize,
        block: &StoredBlock,
        damage: Damage,
        damaged: &mut [Option<Damage>],
    ) {
        if damaged[n].replace(damage).is_none() {
            let (kind, words) = match damage {
                Damage::Missing => ("missing", "the block service does not have it"),
                Damage::Corrupt => ("corrupt", "it differs from what was written"),
            };
            self.note(Some(span), Some((n, block)), kind, words.to_owned());
        }
    }

    fn wrong(
        &mut self,
        span: &StoredSpan,
        blocks: &[StoredBlock],
        wrong: Wrong,
        damaged: &mut [Option<Damage>],
    ) {
        match wrong {
            Wrong::Cell { block, .. } => {
                self.damaged(span, block, &blocks[block], Damage::Corrupt, damaged);
            }
            Wrong::Block { block } => {
                let words = "its stored CRC does not match its cells".to_owned();
                self.note(Some(span), Some((block, &blocks[block])), "crc", words);
            }
            Wrong::Parity { stripe, block } => {
                let words = format!("stripe {stripe}: the parity (or mirror copy) does not match the data");
                self.note(Some(span), Some((block, &blocks[block])), "parity", words);
            }
            Wrong::Lost { stripe } => {
                self.lost = true;
                self.note(Some(span), None, "lost", format!("stripe {stripe}: too few blocks are intact"));
            }
            Wrong::Span { found } => {
                let words = format!("its bytes have the CRC {found:#010x}, not {:#010x}", span.crc);
                self.note(Some(span), None, "crc", words);
            }
        }
    }
}
