//! Reads many files in batches. One request per shard opens many files, and one request per host fetches
//! ranges of many blocks.
//!
//! Files that a batch fails to deliver, for example because a block is missing or a host is unresponsive, are
//! read in the normal way. Everything is verified against the CRCs in the metadata (CL-1).
//!
//! Memory use is [`WINDOWS_IN_FLIGHT`] windows of [`WINDOW_BYTES`], plus two chunks of opened files, whose
//! inline contents are at most [`OPEN_AT_ONCE`] times 16 KiB.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use eggs_client_core::pieces::SpanRange;
use eggs_client_core::read::{Damage, Fetch, ReadSpan, ReadStep};
use eggs_proto::{InodeId, ShardId, Time, pb};
use futures_util::future::BoxFuture;
use futures_util::{StreamExt, stream};
use tokio_util::task::AbortOnDropHandle;

use crate::batches::in_order;
use crate::contents::put_many::SMALL_FILE_BYTES_MAX;
use crate::contents::reader::join;
use crate::error::{ClientError, Result};
use crate::{Client, FileReader, View};

/// Number of files that one call opens.
const OPEN_AT_ONCE: usize = 512;
const SHARDS_IN_FLIGHT: usize = 8;
/// Maximum size of a window, which is a group of files whose contents are fetched together.
const WINDOW_BYTES: u64 = 4 << 20;
const WINDOWS_IN_FLIGHT: usize = 3;
/// Number of files in a window that are read concurrently when they have to be read individually.
const SINGLE_IN_FLIGHT: usize = 4;

/// One file returned by a batched read.
#[derive(Debug, Clone)]
pub struct ReadFile {
    pub file: FileReader,
    /// The whole contents; `None` if the file is longer than [`SMALL_FILE_BYTES_MAX`], since such files are
    /// better streamed.
    pub contents: Option<Bytes>,
}

/// Reads files ahead of their consumer, in the requested order ([`Client::read_many`]).
#[derive(Debug)]
pub struct ManyReader {
    client: Client,
    /// The files that have not been opened yet.
    waiting: VecDeque<Result<InodeId>>,
    opening: Option<AbortOnDropHandle<Vec<Result<FileReader>>>>,
    opened: VecDeque<Result<FileReader>>,
    windows: VecDeque<AbortOnDropHandle<Vec<Result<ReadFile>>>>,
    ready: VecDeque<Result<ReadFile>>,
}

/// # Reading many files
impl Client {
    /// Reads many files. No request is sent before the first call to [`ManyReader::next`].
    pub fn read_many(&self, files: impl IntoIterator<Item = InodeId>) -> ManyReader {
        self.read_found(files.into_iter().map(Ok))
    }

    /// Like [`Client::read_many`], but takes paths and follows links. A directory that many of the paths
    /// share is looked up only once.
    pub async fn read_paths(&self, paths: &[impl AsRef<[u8]> + Sync]) -> ManyReader {
        self.at(Time::ZERO).read_paths(paths).await
    }

    fn read_found(&self, files: impl IntoIterator<Item = Result<InodeId>>) -> ManyReader {
        ManyReader {
            client: self.clone(),
            waiting: files.into_iter().collect(),
            opening: None,
            opened: VecDeque::new(),
            windows: VecDeque::new(),
            ready: VecDeque::new(),
        }
    }

    /// Opens many files, with one request per shard. The results are in the order of the files.
    pub async fn open_many(&self, files: &[InodeId]) -> Vec<Result<FileReader>> {
        let mut shards = BTreeMap::<ShardId, Vec<usize>>::new();
        for (n, file) in files.iter().enumerate() {
            shards.entry(file.shard()).or_default().push(n);
        }
        let asks = shards.into_iter().map(|(shard, places)| async move {
            let inodes: Vec<u64> = places.iter().map(|&n| files[n].0).collect();
            places.into_iter().zip(self.open_of_shard(shard, inodes).await).collect::<Vec<_>>()
        });
        in_order(stream::iter(asks.collect::<Vec<_>>()).buffer_unordered(SHARDS_IN_FLIGHT).concat().await)
    }

    /// Prefetches, as one window, the contents of small files that a program is expected to read. Files that
    /// cannot be read are omitted. Returns nothing if offline reads are enabled, because the client could not
    /// later replay the reads of the individual files.
    #[doc(hidden)]
    pub fn read_ahead<'a>(&'a self, files: &'a [InodeId]) -> BoxFuture<'a, Vec<(InodeId, Bytes)>> {
        Box::pin(async move {
            if self.shared.offline.get().is_some() {
                return Vec::new();
            }
            let opened = self.open_many(files).await;
            let has_peers = self.shared.caches.settings.get().is_some()
                && !self.shared.peer_group().await.channels.is_empty();
            let read = if has_peers {
                // Read the files individually, because a batch would bypass the peer caches.
                let unread = vec![None; opened.len()];
                read_missing(opened, unread).await
            } else {
                self.read_window(opened).await
            };
            read.into_iter().flatten().filter_map(|read| Some((read.file.inode(), read.contents?))).collect()
        })
    }

    async fn open_of_shard(&self, shard: ShardId, inodes: Vec<u64>) -> Vec<Result<FileReader>> {
        let mut opened = Vec::with_capacity(inodes.len());
        while opened.len() < inodes.len() {
            let rest = &inodes[opened.len()..];
            let page = match self.open_page(shard, rest).await {
                Ok(page) => page,
                Err(error) => {
                    opened.extend(rest.iter().map(|_| Err(error.clone())));
                    break;
                }
            };
            let files = rest.iter().zip(page).map(|(&inode, page)| self.opened(InodeId(inode), page));
            opened.extend(files.collect::<Vec<_>>());
        }
        opened
    }

    /// Opens a prefix of `inodes` with one request. Returns at least one result.
    pub(crate) async fn open_page(&self, shard: ShardId, inodes: &[u64]) -> Result<Vec<pb::Opened>> {
        match self.shared.ask_shard(shard, pb::OpenMany { inodes: inodes.to_vec() }).await?.inodes {
            opened if (1..=inodes.len()).contains(&opened.len()) => Ok(opened),
            _ => Err(ClientError::other_reply("open")),
        }
    }

    fn opened(&self, inode: InodeId, opened: pb::Opened) -> Result<FileReader> {
        FileReader::new(self, inode, opened, &format!("inode {inode}"), Arc::default())
    }

    /// Reads the contents of the files in one window.
    async fn read_window(&self, files: Vec<Result<FileReader>>) -> Vec<Result<ReadFile>> {
        let mut cached = Vec::with_capacity(files.len());
        for file in &files {
            cached.push(match file {
                Ok(file) if file.size() <= SMALL_FILE_BYTES_MAX => self.small_from_cache(file).await,
                _ => None,
            });
        }
        let missing =
            files.iter().zip(&cached).map(|(file, hit)| file.as_ref().ok().filter(|_| hit.is_none()));
        let fetched = self.fetch_together(missing.collect()).await;
        let contents = cached.into_iter().zip(fetched).map(|(cached, fetched)| cached.or(fetched));
        read_missing(files, contents.collect()).await
    }

    /// Fetches the blocks of all small files once, without retries. Returns the contents of the files that
    /// are then complete and pass verification.
    async fn fetch_together(&self, files: Vec<Option<&FileReader>>) -> Vec<Option<Bytes>> {
        // Each file that is read here owns a range of indexes in `spans`.
        let mut spans = Vec::new();
        let mut fetches = Vec::new();
        let mut ranges = Vec::new();
        let begin = |file: Option<&FileReader>| {
            let file = file.filter(|file| file.size() <= SMALL_FILE_BYTES_MAX)?;
            let first = spans.len();
            for part in file.known_spans()? {
                let SpanRange { span, range, .. } = part.clone();
                let machine = ReadSpan::new(span, range, self.shared.standing(), self.shared.turn());
                let mut span = BatchedSpan { part, machine, bytes: None };
                while let Some(Fetch { id, service, block, offset, length, .. }) = span.poll(self) {
                    fetches.push((spans.len(), id));
                    ranges.push(pb::BlockRange {
                        block_service: service.0,
                        block: block.0,
                        offset,
                        length,
                        ..Default::default()
                    });
                }
                spans.push(span);
            }
            Some((first..spans.len(), file.metadata().crc.unwrap_or_default()))
        };
        let files: Vec<_> = files.into_iter().map(begin).collect();
        for ((n, id), fetched) in fetches.into_iter().zip(self.shared.fetch_many(ranges).await) {
            match fetched {
                Ok(bytes) => spans[n].machine.fetched(id, vec![bytes]),
                Err(failure) => spans[n].machine.failed(id, failure),
            }
        }
        for span in &mut spans {
            // Discard any further fetches, and leave those files to the normal read path.
            while span.poll(self).is_some() {}
        }
        let contents = files.into_iter().map(|file| {
            let (range, crc) = file?;
            let pieces: Option<Vec<_>> = spans[range].iter_mut().map(|span| span.bytes.take()).collect();
            Some(join(pieces?.concat())).filter(|contents| crc32fast::hash(contents) == crc)
        });
        contents.collect()
    }
}

/// Reads individually each small file whose contents are still missing.
async fn read_missing(files: Vec<Result<FileReader>>, contents: Vec<Option<Bytes>>) -> Vec<Result<ReadFile>> {
    let reads = files.into_iter().zip(contents).map(|(file, contents)| async move {
        let file = file?;
        if contents.is_some() || file.size() > SMALL_FILE_BYTES_MAX {
            return Ok(ReadFile { file, contents });
        }
        let contents = file.read_all(SMALL_FILE_BYTES_MAX).await?;
        Ok(ReadFile { file, contents: Some(contents) })
    });
    stream::iter(reads.collect::<Vec<_>>()).buffered(SINGLE_IN_FLIGHT).collect().await
}

impl View {
    /// Reads many files like [`Client::read_many`], following links. A directory that many of the paths share
    /// is looked up only once. Apart from sizes and checksums, the files' attributes are the current
    /// attributes.
    pub async fn read_paths(&self, paths: &[impl AsRef<[u8]> + Sync]) -> ManyReader {
        self.client().read_found(self.find_many(paths).await)
    }
}

/// A span that is fetched in a batch.
struct BatchedSpan {
    part: SpanRange,
    machine: ReadSpan,
    bytes: Option<Vec<Bytes>>,
}

impl BatchedSpan {
    /// Drives the span's read, and returns the next fetch that it needs.
    fn poll(&mut self, client: &Client) -> Option<Fetch> {
        loop {
            match self.machine.poll()? {
                ReadStep::Fetch(fetch) => return Some(fetch),
                ReadStep::Done(bytes) => {
                    client.add_to_cache(&self.part, &bytes);
                    self.bytes = Some(bytes);
                }
                // The block may have moved, which the normal read path will detect.
                ReadStep::Report(bad) if bad.damage == Damage::Missing => {}
                ReadStep::Report(bad) => client.shared.report(self.part.file, &bad),
                // Leave the file to the normal read path, which investigates the apparent data loss.
                ReadStep::Lost(_) => {}
            }
        }
    }
}

impl ManyReader {
    /// Returns the next file in the requested order, or `None` after the last file.
    pub async fn next(&mut self) -> Option<Result<ReadFile>> {
        loop {
            self.fill_pipeline().await;
            if let Some(ready) = self.ready.pop_front() {
                return Some(ready);
            }
            let window = self.windows.pop_front()?;
            match window.await {
                Ok(files) => self.ready = files.into(),
                Err(error) => return Some(Err(ClientError::protocol(error))),
            }
        }
    }

    /// Keeps up to `WINDOWS_IN_FLIGHT` groups of files (windows) in flight, and opens the files for the
    /// following group.
    async fn fill_pipeline(&mut self) {
        while self.windows.len() < WINDOWS_IN_FLIGHT {
            if self.opened.is_empty() {
                self.open_ahead();
                let Some(opening) = self.opening.take() else { return };
                match opening.await {
                    Ok(opened) => self.opened = opened.into(),
                    Err(error) => self.ready.push_back(Err(ClientError::protocol(error))),
                }
                self.open_ahead();
            }
            let mut window = Vec::new();
            let mut bytes = 0;
            while let Some(file) = self.opened.front() {
                let size = file.as_ref().map_or(0, FileReader::size);
                let size = if size > SMALL_FILE_BYTES_MAX { 0 } else { size };
                if !window.is_empty() && bytes + size > WINDOW_BYTES {
                    break;
                }
                bytes += size;
                window.extend(self.opened.pop_front());
            }
            if window.is_empty() {
                continue;
            }
            let client = self.client.clone();
            let read = async move { client.read_window(window).await };
            self.windows.push_back(AbortOnDropHandle::new(tokio::spawn(read)));
        }
    }

    fn open_ahead(&mut self) {
        if self.opening.is_some() || self.waiting.is_empty() {
            return;
        }
        let count = self.waiting.len().min(OPEN_AT_ONCE);
        let chunk: Vec<Result<InodeId>> = self.waiting.drain(..count).collect();
        let client = self.client.clone();
        let open = async move {
            let inodes: Vec<InodeId> =
                chunk.iter().filter_map(|found| found.as_ref().ok().copied()).collect();
            let mut opened = client.open_many(&inodes).await.into_iter();
            let missing = || Err(ClientError::protocol("no answer"));
            chunk.into_iter().map(|found| found.and_then(|_| opened.next().unwrap_or_else(missing))).collect()
        };
        self.opening = Some(AbortOnDropHandle::new(tokio::spawn(open)));
    }
}
