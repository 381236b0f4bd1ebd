//! Requests to one bucket. Each request is retried until it succeeds, is rejected, or times out.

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

use crate::denial::Permission;
use crate::description::{Description, ObjectDescription};
use crate::raw::{self, RequestAmendment};
use crate::settings::{FIRST_PAUSE, ListableObjectStore, PAUSE_MAX};
use crate::window::UploadWindow;
use crate::{Address, Error, ErrorKind, Result, Settings};

/// User-defined metadata of an object. The names are lower-case identifiers.
pub type Metadata = BTreeMap<String, String>;

/// A client for the objects below one address. Object paths are relative to that address. Clones share their
/// connections.
#[derive(Clone)]
pub struct Bucket {
    pub(crate) store: Arc<dyn ListableObjectStore>,
    pub(crate) address: Arc<Address>,
    timeout: Duration,
    /// Whether a request is aborted soon after `timeout`, even if it is still transferring data.
    has_deadline: bool,
    window: Option<Arc<UploadWindow>>,
    /// Whether the server is known to enforce conditional puts, because it has rejected one. Some servers
    /// ignore the condition, and others fail requests that have it.
    has_conditions: Arc<AtomicBool>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Object {
    pub size: u64,
    pub etag: String,
    pub modified: SystemTime,
    pub metadata: Metadata,
    /// The HTTP headers that were stored with the object, such as `content-type`.
    #[doc(hidden)]
    pub headers: BTreeMap<String, String>,
    #[doc(hidden)]
    pub has_tags: bool,
}

/// An object's attributes, and a stream of its contents.
pub type Download = (Object, BoxStream<'static, Result<Bytes>>);

impl Bucket {
    /// Creates a client with credentials from the environment or from a profile in `~/.aws`. Does not send
    /// any request. The keys of a profile are read again whenever the server rejects them.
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

    /// Returns a client for the same bucket whose requests time out sooner.
    #[must_use]
    pub fn within(&self, timeout: Duration) -> Bucket {
        Bucket { timeout: timeout.min(self.timeout), has_deadline: true, ..self.clone() }
    }

    /// Returns a client for the same bucket that paces its uploads, for copying many objects. Each upload
    /// waits until the network link has capacity for it.
    #[doc(hidden)]
    #[must_use]
    pub fn paced(&self) -> Bucket {
        // Limit the bytes in flight so that all concurrent uploads complete within a quarter of the idle
        // timeout that aborts an attempt.
        Bucket { window: Some(Arc::new(UploadWindow::new(self.timeout / 8))), ..self.clone() }
    }

    /// Runs an upload of `bytes`. If uploads are paced, first waits until the network link has capacity for
    /// it.
    pub(crate) async fn send_paced<E>(
        &self,
        bytes: u64,
        upload: BoxFuture<'_, Result<(), E>>,
    ) -> Result<(), E> {
        match &self.window {
            Some(window) => window.send(bytes, upload).await,
            None => upload.await,
        }
    }

    /// Returns an object's attributes, or `None` if the object does not exist. With some servers, a missing
    /// bucket also results in `None`.
    pub fn head<'a>(&'a self, path: &'a str) -> BoxFuture<'a, Result<Option<Object>>> {
        Box::pin(async move {
            match self.retrying(|| self.get(path, GetOptions { head: true, ..Default::default() })).await {
                Ok(found) => Ok(Some(object(&found))),
                Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
                Err(error) => Err(error),
            }
        })
    }

    /// Starts downloading `range`, which must not be empty. An interrupted stream is resumed automatically
    /// for a limited time.
    pub fn download<'a>(&'a self, path: &'a str, range: Range<u64>) -> BoxFuture<'a, Result<Download>> {
        Box::pin(async move {
            let options = GetOptions { range: Some(range.into()), ..Default::default() };
            let found = self.retrying(|| self.get(path, options.clone())).await?;
            Ok((object(&found), found.into_stream().map_err(Error::from).boxed()))
        })
    }

    /// Reads `length` bytes starting at `offset` into memory, or fewer if the object ends before that.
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

    /// Reads a prefix of `range` that is at least one byte long. If a slow response is interrupted,
    /// `object_store` has no time left to retry it, so the bytes received so far are returned instead of an
    /// error.
    async fn read_some(&self, path: &str, range: Range<u64>) -> Result<(Object, Vec<Bytes>)> {
        let options = GetOptions { range: Some(range.into()), ..Default::default() };
        self.retrying(|| async {
            let found = self.get(path, options.clone()).await?;
            let object = object(&found);
            let mut stream = found.into_stream();
            let first = stream.try_next().await?;
            let mut pieces =
                vec![first.ok_or_else(|| Error::new(ErrorKind::Refused, "the response is empty"))?];
            while let Some(Ok(piece)) = stream.next().await {
                pieces.push(piece);
            }
            Ok((object, pieces))
        })
        .await
    }

    /// Stores a small object with a single request. Use [`Bucket::upload`] for objects of any size.
    pub fn put<'a>(
        &'a self,
        path: &'a str,
        pieces: Vec<Bytes>,
        metadata: &'a Metadata,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(self.send(path, pieces, metadata, PutMode::Overwrite))
    }

    /// Stores an object like [`Bucket::put`], but does not replace an existing object. First checks with a
    /// separate request whether the object exists, unless [`Bucket::try_conditions`] has detected support for
    /// conditional puts.
    ///
    /// # Errors
    /// Returns `Exists` if the object exists. That can also happen if this call stored the object and the
    /// response was lost.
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

    /// Detects whether the server supports conditional puts, by storing an existing object again with the
    /// same contents.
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
        let sent = self.send_paced(payload.content_length() as u64, Box::pin(upload)).await;
        sent.map_err(|error| self.error_of(Permission::Write, error))
    }

    /// Deletes an object. Succeeds if the object does not exist.
    pub fn delete<'a>(&'a self, path: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let path = self.address.path(path)?;
            let deleted = if raw::is_in_hex(&path) {
                // Send the request directly, because for Azure `object_store` would put the path into the
                // body of a batch request.
                let amend = RequestAmendment { method: Some(http::Method::DELETE), ..Default::default() };
                self.send_amended(&path, amend).await.map(drop)
            } else {
                self.retrying(|| async { Ok(self.store.delete(&path).await?) }).await
            };
            match deleted {
                Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
                deleted => deleted.map_err(|error| self.error_of(Permission::Delete, error)),
            }
        })
    }

    async fn get(&self, path: &str, options: GetOptions) -> Result<GetResult> {
        match self.store.get_opts(&self.address.path(path)?, options).await.map_err(Error::from) {
            Err(error) if error.is_denial() => Err(self.explain_denied_read(path, error).await),
            found => found,
        }
    }

    /// Runs `request`, and retries it with backoff while the server is unavailable. `object_store` retries
    /// most failures itself, but not an interrupted response.
    pub(crate) async fn retrying<T, F: Future<Output = Result<T>>>(
        &self,
        request: impl Fn() -> F,
    ) -> Result<T> {
        let deadline = Instant::now() + self.timeout;
        let mut pause = FIRST_PAUSE;
        loop {
            let outcome = if self.has_deadline {
                // Allow extra time, so that `object_store` can return its own error with the reason for the
                // failure.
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

/// Shows only the address, and never the credentials.
impl fmt::Debug for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Bucket({})", self.address)
    }
}

fn exists() -> Error {
    Error::new(ErrorKind::Exists, "the object already exists")
}

pub(crate) fn object(found: &GetResult) -> Object {
    let ObjectDescription { headers, metadata, has_tags } =
        found.extensions.get().cloned().unwrap_or_default();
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

/// Strips the quotes from an ETag. Azure quotes ETags in headers, but not in listings.
pub(crate) fn etag(given: Option<&str>) -> String {
    given.unwrap_or_default().trim_matches('"').to_owned()
}
