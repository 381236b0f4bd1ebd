//! Reads many files at once: one request to each shard opens many, and one to each host fetches ranges of
//! many blocks.
//!
//! What a batch does not bring (a block is gone, a host is silent) is read as any file is. Everything is
//! checked against the CRCs of the metadata (CL-1).
//!
//! Memory: [`WINDOWS_IN_FLIGHT`] windows of [`WINDOW_BYTES`] and two chunks of opened files, whose inline contents are
//! at most [`OPEN_AT_ONCE`] times 16 KiB.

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

/// Files opened by one call.
const OPEN_AT_ONCE: usize = 512;
const SHARDS_IN_FLIGHT: usize = 8;
/// Contents fetched as one.
const WINDOW_BYTES: u64 = 4 << 20;
const WINDOWS_IN_FLIGHT: usize = 3;
/// Files of a window that are read one by one at the same time.
const SINGLE_IN_FLIGHT: usize = 4;

/// One of many files that are read.
#[derive(Debug, Clone)]
pub struct ReadFile {
    pub file: FileReader,
    /// The whole contents; `None` if the file is longer than [`SMALL_FILE_BYTES_MAX`], since such files are
    /// better streamed.
    pub contents: Option<Bytes>,
}

/// Reads files ahead of their consumer, in the order asked for ([`Client::read_many`]).
#[derive(Debug)]
pub struct ManyReader {
    client: Client,
    /// Not opened yet.
    waiting: VecDeque<Result<InodeId>>,
    opening: Option<AbortOnDropHandle<Vec<Result<FileReader>>>>,
    opened: VecDeque<Result<FileReader>>,
    windows: VecDeque<AbortOnDropHandle<Vec<Result<ReadFile>>>>,
    ready: VecDeque<Result<ReadFile>>,
}

/// # Many files at once
impl Client {
    /// Reads many files. Nothing is asked for before the first [`ManyReader::next`].
    pub fn read_many(&self, files: impl IntoIterator<Item = InodeId>) -> ManyReader {
        self.read_found(files.into_iter().map(Ok))
    }

    /// As [`Client::read_many`], by path; links are followed. A directory that many of the paths share is
    /// looked up once.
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

    /// Opens many files, with one request for those of a shard. The results are in the order of the files.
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

    /// The contents of small files that a program is expected to read, fetched as one window. Those that cannot be read are left out.
    /// A client that reads offline gets none, because it could not repeat the reads of single files later.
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
                // A batch would go past them.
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

    /// Of the first of the inodes, at least one.
    pub(crate) async fn open_page(&self, shard: ShardId, inodes: &[u64]) -> Result<Vec<pb::Opened>> {
        match self.shared.ask_shard(shard, pb::OpenMany { inodes: inodes.to_vec() }).await?.inodes {
            opened if (1..=inodes.len()).contains(&opened.len()) => Ok(opened),
            _ => Err(ClientError::other_reply("open")),
        }
    }

    fn opened(&self, inode: InodeId, opened: pb::Opened) -> Result<FileReader> {
        FileReader::new(self, inode, opened, &format!("inode {inode}"), Arc::default())
    }

    /// The contents of files of one window.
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

    /// Makes one round of fetches for all small files. Returns the contents of those that are whole and right after it.
    async fn fetch_together(&self, files: Vec<Option<&FileReader>>) -> Vec<Option<Bytes>> {
        // Each file that is read here has a range of `spans`.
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
            // Further fetches are left to the ordinary way.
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

/// Reads those small files one by one whose contents are missing.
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
    /// Reads many files, as [`Client::read_many`] does; links are followed. A directory that many of the paths share is
    /// looked up once. Attributes of the files other than their sizes and checksums are those of now.
    pub async fn read_paths(&self, paths: &[impl AsRef<[u8]> + Sync]) -> ManyReader {
        self.client().read_found(self.find_many(paths).await)
    }
}

/// A span that is fetched together with others.
struct BatchedSpan {
    part: SpanRange,
    machine: ReadSpan,
    bytes: Option<Vec<Bytes>>,
}

impl BatchedSpan {
    /// The next fetch that it wants.
    fn poll(&mut self, client: &Client) -> Option<Fetch> {
        loop {
            match self.machine.poll()? {
                ReadStep::Fetch(fetch) => return Some(fetch),
                ReadStep::Done(bytes) => {
                    client.add_to_cache(&self.part, &bytes);
                    self.bytes = Some(bytes);
                }
                // The blocks may be elsewhere by now: the ordinary way finds out.
                ReadStep::Report(bad) if bad.damage == Damage::Missing => {}
                ReadStep::Report(bad) => client.shared.report(self.part.file, &bad),
                // The ordinary way finds out more.
                ReadStep::Lost(_) => {}
            }
        }
    }
}

impl ManyReader {
    /// The next file, in the order asked for; `None` after the last one.
    pub async fn next(&mut self) -> Option<Result<ReadFile>> {
        loop {
            self.go_on().await;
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

    /// Keeps windows in flight, and files opened for the one after.
    async fn go_on(&mut self) {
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
