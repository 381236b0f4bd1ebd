//! Uploads an object of any size in parts, several at a time. The object appears atomically.

use bytes::Bytes;
use futures_util::future::BoxFuture;
use object_store::{MultipartUpload, PutMultipartOptions, PutOptions, PutPayload};
use tokio::task::JoinSet;

use crate::denial::Permission;
use crate::{Bucket, Description, Error, ErrorKind, Metadata, Object, Result};

/// Size of a part. An object up to this size is uploaded in one request. Parts are larger only if there would
/// otherwise be more than [`PARTS_MAX`].
const PART_BYTES: u64 = 8 << 20;
const PARTS_MAX: u64 = 10_000;
/// Maximum number of parts that are being sent while the next part is filled.
const PARTS_IN_FLIGHT: usize = 4;

/// An upload in progress. If it is dropped before [`Upload::finish`], the bucket is left unchanged.
#[derive(Debug)]
pub struct Upload {
    bucket: Bucket,
    path: String,
    size: u64,
    description: Description,
    filling: Vec<Bytes>,
    filled: u64,
    multipart: Option<Box<dyn MultipartUpload>>,
    sending: JoinSet<object_store::Result<()>>,
}

impl Bucket {
    /// Starts an upload. `metadata` must distinguish this object from others with the same path and size,
    /// because it is used to check whether an upload completed when the response was lost.
    pub fn upload(&self, path: &str, size: u64, metadata: Metadata) -> Result<Upload> {
        self.upload_described(path, size, Description { metadata, ..Description::default() })
    }

    /// Like [`Bucket::upload`], but also sets headers and tags. Complete the upload with [`Upload::finish`].
    #[doc(hidden)]
    pub fn upload_described(&self, path: &str, size: u64, description: Description) -> Result<Upload> {
        self.address.path(path)?;
        let bucket = self.clone();
        let path = path.to_owned();
        let sending = JoinSet::new();
        Ok(Upload {
            bucket,
            path,
            size,
            description,
            filling: Vec::new(),
            filled: 0,
            multipart: None,
            sending,
        })
    }
}

fn part_bytes(size: u64) -> u64 {
    size.div_ceil(PARTS_MAX).max(PART_BYTES)
}

impl Upload {
    /// Returns the maximum number of bytes that the upload of an object of this size keeps in memory.
    pub fn memory(size: u64) -> u64 {
        size.min(part_bytes(size) * (PARTS_IN_FLIGHT as u64 + 1))
    }

    pub fn write(&mut self, mut bytes: Bytes) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            while !bytes.is_empty() {
                if self.filled == part_bytes(self.size) {
                    self.send_part().await?;
                }
                let room = usize::try_from(part_bytes(self.size) - self.filled).unwrap_or(usize::MAX);
                let piece = bytes.split_to(bytes.len().min(room));
                self.filled += piece.len() as u64;
                self.filling.push(piece);
            }
            Ok(())
        })
    }

    /// Completes the upload, and returns once the object is durable.
    pub fn finish(mut self) -> BoxFuture<'static, Result<()>> {
        Box::pin(async move {
            if self.multipart.is_none() {
                return self
                    .bucket
                    .put_with(&self.path, std::mem::take(&mut self.filling), self.description.options())
                    .await;
            }
            self.send_rest().await?;
            self.complete().await
        })
    }

    /// Like [`Upload::finish`], but never replaces an existing object. Succeeds if the existing object has
    /// the same size and metadata as this upload.
    ///
    /// # Errors
    /// Returns `Exists` if a different object already exists at the path.
    pub fn finish_new(mut self) -> BoxFuture<'static, Result<()>> {
        Box::pin(async move {
            match self.store_new().await {
                Err(error) if error.kind() == ErrorKind::Exists => {
                    match self.bucket.head(&self.path).await? {
                        Some(found) if self.is_same(&found) => Ok(()),
                        Some(_) => Err(error),
                        None => Err(Error::new(ErrorKind::Away, "another request is changing the object")),
                    }
                }
                stored => stored,
            }
        })
    }

    async fn store_new(&mut self) -> Result<()> {
        if self.multipart.is_none() {
            return self
                .bucket
                .put_new(&self.path, std::mem::take(&mut self.filling), &self.description.metadata)
                .await;
        }
        self.send_rest().await?;
        // `object_store` cannot make the final request of a multipart upload conditional, so check first.
        self.bucket.check_free(&self.path).await?;
        self.complete().await
    }

    async fn send_rest(&mut self) -> Result<()> {
        self.send_part().await?;
        self.wait_until_at_most(0).await
    }

    async fn complete(&mut self) -> Result<()> {
        let Some(multipart) = &mut self.multipart else { return Ok(()) };
        if let Err(error) = multipart.complete().await {
            // If the response was lost, the retry fails because the upload has already completed. Check
            // whether the object exists.
            let found = self.bucket.head(&self.path).await?;
            if !found.is_some_and(|found| self.is_same(&found)) {
                return Err(self.bucket.error_of(Permission::Write, error));
            }
        }
        drop(self.multipart.take());
        Ok(())
    }

    /// Returns whether `found` has this upload's size and metadata. Extra metadata is ignored, because a
    /// server may add its own.
    fn is_same(&self, found: &Object) -> bool {
        found.size == self.size
            && self.description.metadata.iter().all(|(name, value)| found.metadata.get(name) == Some(value))
    }

    async fn send_part(&mut self) -> Result<()> {
        self.wait_until_at_most(PARTS_IN_FLIGHT - 1).await?;
        let multipart = match &mut self.multipart {
            Some(multipart) => multipart,
            none => {
                let bucket = &self.bucket;
                let path = self.bucket.address.path(&self.path)?;
                let PutOptions { tags, attributes, extensions, .. } = self.description.options();
                let options = PutMultipartOptions { tags, attributes, extensions };
                let begin = || async { Ok(bucket.store.put_multipart_opts(&path, options.clone()).await?) };
                let begun = bucket.retrying(begin).await;
                none.insert(begun.map_err(|error| bucket.error_of(Permission::Write, error))?)
            }
        };
        let part = multipart.put_part(self.filling.drain(..).collect::<PutPayload>());
        let bytes = std::mem::take(&mut self.filled);
        let bucket = self.bucket.clone();
        self.sending.spawn(async move { bucket.send_paced(bytes, part).await });
        Ok(())
    }

    async fn wait_until_at_most(&mut self, parts: usize) -> Result<()> {
        while self.sending.len() > parts
            && let Some(sent) = self.sending.join_next().await
        {
            let sent = sent.map_err(|error| Error::new(ErrorKind::Away, error.to_string()))?;
            sent.map_err(|error| self.bucket.error_of(Permission::Write, error))?;
        }
        Ok(())
    }
}

/// Aborts an unfinished multipart upload, because cloud providers charge for the uploaded parts until the
/// upload is aborted.
impl Drop for Upload {
    fn drop(&mut self) {
        if let (Some(mut multipart), Ok(runtime)) =
            (self.multipart.take(), tokio::runtime::Handle::try_current())
        {
            runtime.spawn(async move { multipart.abort().await });
        }
    }
}
