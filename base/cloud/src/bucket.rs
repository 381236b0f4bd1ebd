//! The requests to one bucket. Each is repeated until it succeeds, is refused, or its time is over.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{BoxStream, StreamExt as _, TryStreamExt as _};
use object_store::{GetOptions, GetResult, ObjectStoreExt as _, PutMode, PutOptions, PutPayload};
use tokio::time::{Instant, sleep, timeout_at};

use crate::description::{Described, Description};
use crate::raw::{self, Amend};
use crate::settings::{FIRST_PAUSE, PAUSE_MAX, Store};
use crate::window::Window;
use crate::{Address, Error, ErrorKind, Result, Settings};

/// What users store with an object. The names are lower-case identifiers.
pub type Metadata = BTreeMap<String, String>;

/// The objects below one address. Their paths are counted from there. Clones share their connections.
#[derive(Clone)]
pub struct Bucket {
    pub(crate) store: Arc<dyn Store>,
    pub(crate) address: Arc<Address>,
    timeout: Duration,
    /// A request ends soon after `timeout`, even if its bytes still flow.
    has_deadline: bool,
    window: Option<Arc<Window>>,
    /// The server was seen to refuse a conditional put. Some ignore the condition, and some fail on it.
    has_conditions: Arc<AtomicBool>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Object {
    pub size: u64,
    pub etag: String,
    pub modified: SystemTime,
    pub metadata: Metadata,
    /// Those that were stored with it, such as `content-type`.
    #[doc(hidden)]
    pub headers: BTreeMap<String, String>,
    #[doc(hidden)]
    pub has_tags: bool,
}

/// An object, and its bytes as they arrive.
pub type Download = (Object, BoxStream<'static, Result<Bytes>>);

impl Bucket {
    /// Takes the credentials from the environment, or from a profile of `~/.aws`. Sends no request.
    pub fn open(address: Address, settings: &Settings) -> Result<Bucket> {
        let store = settings.store(&address, &|name| std::env::var(name).ok())?;
        Ok(Bucket {
            store,
            address: Arc::new(address),
            timeout: settings.timeout,
            has_deadline: false,
            window: None,
            has_conditions: Arc::default(),
        })
    }

    pub fn address(&self) -> &Address {
        &self.address
    }

    /// The same bucket for requests that are given up sooner.
    #[must_use]
    pub fn within(&self, timeout: Duration) -> Bucket {
        Bucket { timeout: timeout.min(self.timeout), has_deadline: true, ..self.clone() }
    }

    /// The same bucket for a copy of many objects: uploads wait until the line has room for them.
    #[doc(hidden)]
    #[must_use]
    pub fn paced(&self) -> Bucket {
        // A full window then arrives in a quarter of the silence that ends an attempt.
        Bucket { window: Some(Arc::new(Window::new(self.timeout / 8))), ..self.clone() }
    }

    /// Runs an upload of `bytes` once the line has room for it.
    pub(crate) async fn when_room<E>(
        &self,
        bytes: u64,
        upload: BoxFuture<'_, Result<(), E>>,
    ) -> Result<(), E> {
        match &self.window {
            Some(window) => window.send(bytes, upload).await,
            None => upload.await,
        }
    }

    /// `None`: there is no such object. Some servers say that of a missing bucket, too.
    pub fn head<'a>(&'a self, path: &'a str) -> BoxFuture<'a, Result<Option<Object>>> {
        Box::pin(async move {
            match self.retrying(|| self.get(path, GetOptions { head: true, ..Default::default() })).await {
                Ok(found) => Ok(Some(object(&found))),
                Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
                Err(error) => Err(error),
            }
        })
    }

    /// Begins to read a range, which must not be empty. A stream that breaks off is continued for a while.
    pub fn download<'a>(&'a self, path: &'a str, range: Range<u64>) -> BoxFuture<'a, Result<Download>> {
        Box::pin(async move {
            let options = GetOptions { range: Some(range.into()), ..Default::default() };
            let found = self.retrying(|| self.get(path, options.clone())).await?;
            Ok((object(&found), found.into_stream().map_err(Error::from).boxed()))
        })
    }

    /// Reads the first `length` bytes after `offset` into memory, or as many as there are.
    pub fn read<'a>(
        &'a self,
        path: &'a str,
        offset: u64,
        length: u64,
    ) -> BoxFuture<'a, Result<(Object, Vec<Bytes>)>> {
        Box::pin(async move {
            let (object, mut pieces) = self.read_some(path, offset..offset + length).await?;
            let end = object.size.min(offset + length);
            loop {
                let next = offset + pieces.iter().map(|piece| piece.len() as u64).sum::<u64>();
                if next >= end {
                    return Ok((object, pieces));
                }
                let (again, more) = self.read_some(path, next..end).await?;
                if again.etag != object.etag || again.size != object.size {
                    return Err(Error::new(ErrorKind::Changed, "the object has changed"));
                }
                pieces.extend(more);
            }
        })
    }

    /// Reads at least the first byte of a range. A slow answer that breaks off has used up its time for retries, but is no failure.
    async fn read_some(&self, path: &str, range: Range<u64>) -> Result<(Object, Vec<Bytes>)> {
        let options = GetOptions { range: Some(range.into()), ..Default::default() };
        self.retrying(|| async {
            let found = self.get(path, options.clone()).await?;
            let object = object(&found);
            let mut stream = found.into_stream();
            let first = stream.try_next().await?;
            let mut pieces =
                vec![first.ok_or_else(|| Error::new(ErrorKind::Refused, "the answer has no bytes"))?];
            while let Some(Ok(piece)) = stream.next().await {
                pieces.push(piece);
            }
            Ok((object, pieces))
        })
        .await
    }

    /// Stores a short object with one request. [`Bucket::upload`] is for any size.
    pub fn put<'a>(
        &'a self,
        path: &'a str,
        pieces: Vec<Bytes>,
        metadata: &'a Metadata,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(self.send(path, pieces, metadata, PutMode::Overwrite))
    }

    /// As [`Bucket::put`], but it replaces nothing. It asks for the object first, unless [`Bucket::try_conditions`] has succeeded.
    ///
    /// # Errors
    /// `Exists`, also if this call has stored the object and the answer was lost.
    pub fn put_new<'a>(
        &'a self,
        path: &'a str,
        pieces: Vec<Bytes>,
        metadata: &'a Metadata,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            if self.has_conditions.load(Ordering::Relaxed) {
                return self.send(path, pieces, metadata, PutMode::Create).await;
            }
            self.check_free(path).await?;
            self.put(path, pieces, metadata).await
        })
    }

    /// Finds out whether the server has conditional puts, by storing an existing object again with the same contents.
    pub fn try_conditions<'a>(&'a self, path: &'a str, contents: Bytes) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let sent = self.send(path, vec![contents], &Metadata::new(), PutMode::Create).await;
            let is_refused = sent.is_err_and(|error| error.kind() == ErrorKind::Exists);
            self.has_conditions.store(is_refused, Ordering::Relaxed);
        })
    }

    pub(crate) async fn check_free(&self, path: &str) -> Result<()> {
        self.head(path).await?.map_or(Ok(()), |_| Err(exists()))
    }

    async fn send(&self, path: &str, pieces: Vec<Bytes>, metadata: &Metadata, mode: PutMode) -> Result<()> {
        self.put_with(path, pieces, PutOptions { mode, ..Description::of_metadata(metadata).options() }).await
    }

    pub(crate) async fn put_with(&self, path: &str, pieces: Vec<Bytes>, options: PutOptions) -> Result<()> {
        let path = self.address.path(path)?;
        let payload = PutPayload::from_iter(pieces);
        let upload = self.retrying(|| async {
            match self.store.put_opts(&path, payload.clone(), options.clone()).await {
                Err(object_store::Error::AlreadyExists { .. }) if options.mode == PutMode::Create => {
                    Err(exists())
                }
                sent => Ok(sent.map(drop)?),
            }
        });
        self.when_room(payload.content_length() as u64, Box::pin(upload)).await
    }

    /// An object that is not there counts as deleted.
    pub fn delete<'a>(&'a self, path: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let path = self.address.path(path)?;
            let deleted = if raw::is_in_hex(&path) {
                // For Azure, the library would put the path into the body of a batch.
                let amend = Amend { method: Some(http::Method::DELETE), ..Default::default() };
                self.send_amended(&path, amend).await.map(drop)
            } else {
                self.retrying(|| async { Ok(self.store.delete(&path).await?) }).await
            };
            match deleted {
                Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
                deleted => deleted,
            }
        })
    }

    pub(crate) async fn get(&self, path: &str, options: GetOptions) -> Result<GetResult> {
        Ok(self.store.get_opts(&self.address.path(path)?, options).await?)
    }

    /// The library repeats most failures itself, but not an answer that breaks off.
    pub(crate) async fn retrying<T, F: Future<Output = Result<T>>>(
        &self,
        request: impl Fn() -> F,
    ) -> Result<T> {
        let deadline = Instant::now() + self.timeout;
        let mut pause = FIRST_PAUSE;
        loop {
            let outcome = if self.has_deadline {
                // The library needs a moment to say why it gives up.
                timeout_at(deadline + PAUSE_MAX + self.timeout / 2, request()).await
            } else {
                Ok(request().await)
            };
            match outcome {
                Ok(Err(error)) if error.kind() == ErrorKind::Away && Instant::now() + pause < deadline => {
                    sleep(pause).await;
                }
                Ok(result) => return result,
                Err(_) => {
                    return Err(Error::new(ErrorKind::Away, "the server cannot be reached, or is busy"));
                }
            }
            pause = PAUSE_MAX.min(pause * 2);
        }
    }
}

/// Without the credentials.
impl fmt::Debug for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Bucket({})", self.address)
    }
}

fn exists() -> Error {
    Error::new(ErrorKind::Exists, "there is such an object already")
}

pub(crate) fn object(found: &GetResult) -> Object {
    let Described { headers, metadata, has_tags } = found.extensions.get().cloned().unwrap_or_default();
    let etag = etag(found.meta.e_tag.as_deref());
    Object {
        size: found.meta.size,
        etag,
        modified: found.meta.last_modified.into(),
        metadata,
        headers,
        has_tags,
    }
}

/// Azure quotes it in headers, but not in listings.
pub(crate) fn etag(given: Option<&str>) -> String {
    given.unwrap_or_default().trim_matches('"').to_owned()
}
