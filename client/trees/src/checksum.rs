//! Checksums of files in the formats that other tools print.

use eggs_client::{Metadata, View};
use futures_util::future::BoxFuture;
use sha2::Digest as _;

use crate::options::options;
use crate::{About, ClusterPath, Error, Result, Trees};

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub enum Algorithm {
    /// CRC-32 (ISO-HDLC) as in gzip and zip. The checksum is stored in the metadata, so the file is not read.
    #[default]
    Crc32,
    Sha256,
    Blake3,
}

options! {
    /// Options of [`Trees::checksum`].
    pub struct ChecksumOptions {
        /// The checksum algorithm. Defaults to CRC-32.
        algorithm: Algorithm,
        /// Reads the file even for CRC-32, instead of using the stored checksum.
        always_read: bool,
    }
}

/// The result of [`Trees::checksum`].
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Checksum {
    /// The checksum in lower-case hex, as `sha256sum` and `b3sum` print it.
    pub hex: String,
    /// The attributes of the file version that has this checksum.
    pub metadata: Metadata,
}

impl Trees {
    /// Returns the checksum of a file. Links are followed, and all data that is read is verified.
    pub fn checksum<'a>(
        &'a self,
        view: &'a View,
        path: &'a ClusterPath,
        options: &'a ChecksumOptions,
    ) -> BoxFuture<'a, Result<Checksum>> {
        Box::pin(async move {
            let file = view.open(path.as_bytes()).await.about(path)?;
            let metadata = file.metadata().clone();
            if let Some(crc) =
                metadata.crc.filter(|_| options.algorithm == Algorithm::Crc32 && !options.always_read)
            {
                return Ok(Checksum { hex: format!("{crc:08x}"), metadata });
            }
            let mut sum = ChecksumHasher::new(options.algorithm);
            let mut stream = file.stream(0);
            while let Some(bytes) = stream.next().await.about(path)? {
                // Hashing takes longer than reading, so run it on a blocking thread where it does not delay
                // other tasks.
                let summed = tokio::task::spawn_blocking(move || {
                    sum.update(&bytes);
                    sum
                });
                sum = summed.await.map_err(|error| Error::refused(path, error))?;
            }
            Ok(Checksum { hex: sum.finish(), metadata })
        })
    }
}

/// A checksum that is being computed.
enum ChecksumHasher {
    Crc32(crc32fast::Hasher),
    Sha256(Box<sha2::Sha256>),
    Blake3(Box<blake3::Hasher>),
}

impl ChecksumHasher {
    fn new(algorithm: Algorithm) -> ChecksumHasher {
        match algorithm {
            Algorithm::Crc32 => ChecksumHasher::Crc32(crc32fast::Hasher::new()),
            Algorithm::Sha256 => ChecksumHasher::Sha256(Box::default()),
            Algorithm::Blake3 => ChecksumHasher::Blake3(Box::default()),
        }
    }

    fn update(&mut self, bytes: &[u8]) {
        match self {
            ChecksumHasher::Crc32(sum) => sum.update(bytes),
            ChecksumHasher::Sha256(sum) => sum.update(bytes),
            ChecksumHasher::Blake3(sum) => drop(sum.update(bytes)),
        }
    }

    fn finish(self) -> String {
        match self {
            ChecksumHasher::Crc32(sum) => format!("{:08x}", sum.finalize()),
            ChecksumHasher::Sha256(sum) => data_encoding::HEXLOWER.encode(&sum.finalize()),
            ChecksumHasher::Blake3(sum) => sum.finalize().to_string(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checksums_match_known_test_vectors() {
        for (algorithm, expected) in [
            (Algorithm::Crc32, "352441c2"),
            (Algorithm::Sha256, "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad"),
            (Algorithm::Blake3, "6437b3ac38465133ffb63b75273a8db548c558465d79db03fd359c6cd5bd9d85"),
        ] {
            let mut sum = ChecksumHasher::new(algorithm);
            sum.update(b"a");
            sum.update(b"bc");
            assert_eq!(sum.finish(), expected);
        }
    }
}
