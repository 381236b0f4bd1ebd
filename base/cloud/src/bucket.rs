//! The requests to one bucket. Each is repeated until it succeeds, is refused, or its time is over.

use std::collections::BTreeMap;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{BoxStream, StreamExt as _, TryStreamExt as _};
use object_store::{
    Attribute, Attributes, GetOptions, GetResult, ObjectStoreExt as _, PutOptions, PutPayload,
};
use tokio::time::{Instant, sleep, timeout_at};

use crate::settings::{FIRST_PAUSE, PAUSE_MAX, Store};
use crate::{Address, Error, ErrorKind, Result, Settings};

/// What users store with an object. The names are lower-case identifiers.
pub type Metadata = BTreeMap<String, String>;

/// The objects below one address. Their paths are counted from there. Clones share their connections.
#[derive(Clone)]
pub struct Bucket {
    pub(crate) store: Arc<dyn Store>,
    pub(crate) address: Arc<Address>,
    timeout: Duration,
}

#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Object {
    pub size: u64,
    pub etag: String,
    pub modified: SystemTime,
    pub metadata: Metadata,
}

/// An object, and its bytes as they arrive.
pub type Download = (Object, BoxStream<'static, Result<Bytes>>);

impl Bucket {
    /// Takes the credentials from the environment. Sends no request.
    pub fn open(address: Address, settings: &Settings) -> Result<Bucket> {
        let store = settings.store(&address, &|name| std::env::var(name).ok())?;
        Ok(Bucket { store, address: Arc::new(address), timeout: settings.timeout })
    }

    pub fn address(&self) -> &Address {
        &self.address
    }

    /// The same bucket for requests that are given up sooner.
    #[must_use]
    pub fn within(&self, timeout: Duration) -> Bucket {
        Bucket { timeout: timeout.min(self.timeout), ..self.clone() }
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
        Box::pin(self.retrying(move || async move {
            let found = self
                .get(path, GetOptions { range: Some((offset..offset + length).into()), ..Default::default() })
                .await?;
            Ok((object(&found), found.into_stream().try_collect().await?))
        }))
    }

    /// Stores a short object with one request. [`Bucket::upload`] is for any size.
    pub fn put<'a>(
        &'a self,
        path: &'a str,
        pieces: Vec<Bytes>,
        metadata: &'a Metadata,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let (path, payload) = (self.address.path(path)?, PutPayload::from_iter(pieces));
            let options = PutOptions { attributes: attributes(metadata), ..Default::default() };
            self.retrying(|| async {
                Ok(self.store.put_opts(&path, payload.clone(), options.clone()).await.map(drop)?)
            })
            .await
        })
    }

    /// An object that is not there counts as deleted.
    pub fn delete<'a>(&'a self, path: &'a str) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let path = self.address.path(path)?;
            match self.retrying(|| async { Ok(self.store.delete(&path).await?) }).await {
                Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
                deleted => deleted,
            }
        })
    }

    async fn get(&self, path: &str, options: GetOptions) -> Result<GetResult> {
        Ok(self.store.get_opts(&self.address.path(path)?, options).await?)
    }

    /// The library repeats most failures itself, but not an answer that breaks off.
    pub(crate) async fn retrying<T, F: Future<Output = Result<T>>>(
        &self,
        request: impl Fn() -> F,
    ) -> Result<T> {
        let (deadline, mut pause) = (Instant::now() + self.timeout, FIRST_PAUSE);
        loop {
            // The library needs a moment to say why it gives up.
            match timeout_at(deadline + PAUSE_MAX + self.timeout / 2, request()).await {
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

fn object(found: &GetResult) -> Object {
    let metadata = found.attributes.iter().filter_map(|(attribute, value)| match attribute {
        Attribute::Metadata(name) => Some((name.to_ascii_lowercase(), value.to_string())),
        _ => None,
    });
    let (size, modified) = (found.meta.size, found.meta.last_modified.into());
    Object { size, etag: etag(found.meta.e_tag.as_deref()), modified, metadata: metadata.collect() }
}

/// Azure quotes it in headers, but not in listings.
pub(crate) fn etag(given: Option<&str>) -> String {
    given.unwrap_or_default().trim_matches('"').to_owned()
}

pub(crate) fn attributes(metadata: &Metadata) -> Attributes {
    metadata.iter().map(|(name, value)| (Attribute::Metadata(name.clone().into()), value.clone())).collect()
}
