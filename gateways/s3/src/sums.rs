//! Computes the MD5 and the checksums of a body, and parses the values that its request declares for them
//! (S3-4).

use crc_fast::CrcAlgorithm;
use data_encoding::{BASE64, HEXLOWER, HEXLOWER_PERMISSIVE};
use eggs_s3_core::guard::Signing;
use eggs_s3_core::record::{Algorithm, Sum};
use http::HeaderMap;
use http::request::Parts;
use s3s::checksum::ChecksumHasher;
use s3s::crypto::{Checksum as _, Md5};
use s3s::{S3Result, s3_error};

use crate::error::InS3 as _;
use crate::operations::Query;
use crate::rewrite::has_xml;

pub fn text<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    std::str::from_utf8(headers.get(name)?.as_bytes()).ok()
}

/// Returns all headers as text, and rejects non-text headers, which `s3s` would treat as missing.
pub fn as_text(headers: &HeaderMap) -> S3Result<Vec<(&str, &str)>> {
    let all = headers.iter().map(|(name, value)| Ok((name.as_str(), std::str::from_utf8(value.as_bytes())?)));
    all.collect::<Result<_, std::str::Utf8Error>>()
        .map_err(|_| s3_error!(InvalidArgument, "headers must be UTF-8"))
}

#[derive(Debug, Default)]
pub struct Claims {
    md5: Option<Vec<u8>>,
    pub algorithm: Option<Algorithm>,
    /// The checksum, if a header has it.
    pub value: Option<String>,
    is_trailing: bool,
}

impl Claims {
    pub fn of(headers: &HeaderMap) -> S3Result<Claims> {
        let decode = |md5: &str| BASE64.decode(md5.as_bytes()).ok().filter(|md5| md5.len() == 16);
        let md5 = text(headers, "content-md5")
            .map(|md5| decode(md5).ok_or_else(|| s3_error!(InvalidDigest)))
            .transpose()?;
        let trailer = text(headers, "x-amz-trailer");
        let trailing = trailer
            .map(|name| Algorithm::parse(name.to_ascii_lowercase().trim_start_matches("x-amz-checksum-")));
        let mut sent = Algorithm::ALL
            .into_iter()
            .filter(|known| headers.contains_key(known.header()))
            .collect::<Vec<_>>();
        sent.extend(trailing.transpose().s3()?);
        if sent.len() > 1 {
            return Err(s3_error!(InvalidRequest, "a request may have at most one x-amz-checksum-*"));
        }
        let named = text(headers, "x-amz-checksum-algorithm")
            .or_else(|| text(headers, "x-amz-sdk-checksum-algorithm"));
        let algorithm = sent.pop().or(named.map(Algorithm::parse).transpose().s3()?);
        let value = algorithm.and_then(|algorithm| text(headers, algorithm.header())).map(str::to_owned);
        Ok(Claims { md5, algorithm, value, is_trailing: trailer.is_some() })
    }

    /// Returns the declared checksums of a body that neither `s3s` nor the operations verify: the checksums
    /// of an XML body, and a SHA-256 that is not part of a signature.
    pub fn unverified(request: &Parts, query: &Query, signing: Signing) -> S3Result<Vec<Claims>> {
        let has = |parameter| query.iter().any(|(name, _)| name == parameter);
        let mut all = Vec::new();
        if has_xml(request, query) && !has("uploadId") && !has("uploads") {
            all.push(Claims::of(&request.headers)?);
        } else if has_xml(request, query) {
            // In a multipart upload request, the checksums other than the MD5 describe the object, not the
            // body.
            all.push(Claims { md5: Claims::of(&request.headers)?.md5, ..Claims::default() });
        }
        if let (Signing::Anonymous | Signing::Url, Some(hex)) =
            (signing, text(&request.headers, "x-amz-content-sha256"))
            && !["", "UNSIGNED-PAYLOAD"].contains(&hex)
        {
            let sum = HEXLOWER_PERMISSIVE.decode(hex.as_bytes()).ok().filter(|sum| sum.len() == 32);
            let value = Some(BASE64.encode(
                &sum.ok_or_else(|| s3_error!(InvalidArgument, "x-amz-content-sha256 is not valid"))?,
            ));
            all.push(Claims { algorithm: Some(Algorithm::Sha256), value, ..Claims::default() });
        }
        all.retain(|claims| claims.md5.is_some() || claims.value.is_some());
        Ok(all)
    }

    pub fn check(&self, found: &Sums, trailers: Option<&HeaderMap>) -> S3Result<()> {
        if self.md5.as_ref().is_some_and(|md5| *md5 != found.md5) {
            return Err(s3_error!(BadDigest, "the body does not match its Content-MD5"));
        }
        let Some(Sum(algorithm, found)) = &found.sum else { return Ok(()) };
        let claimed = match trailers.and_then(|trailers| text(trailers, algorithm.header())) {
            None if self.is_trailing => {
                return Err(s3_error!(IncompleteBody, "the trailer {} is missing", algorithm.header()));
            }
            trailing => self.value.as_deref().or(trailing),
        };
        if claimed.is_none_or(|claimed| claimed == found) {
            Ok(())
        } else {
            Err(s3_error!(BadDigest, "the body does not match its {}", algorithm.header()))
        }
    }
}

pub struct Hasher {
    md5: Md5,
    algorithm: Option<Algorithm>,
    other: ChecksumHasher,
}

#[derive(Debug)]
pub struct Sums {
    pub md5: [u8; 16],
    pub sum: Option<Sum>,
}

impl Hasher {
    pub fn new(algorithm: Option<Algorithm>) -> Hasher {
        let is = |known| algorithm == Some(known);
        let other = ChecksumHasher {
            crc32: is(Algorithm::Crc32).then(Default::default),
            crc32c: is(Algorithm::Crc32c).then(Default::default),
            crc64nvme: is(Algorithm::Crc64nvme).then(Default::default),
            sha1: is(Algorithm::Sha1).then(Default::default),
            sha256: is(Algorithm::Sha256).then(Default::default),
            ..ChecksumHasher::default()
        };
        Hasher { md5: Md5::new(), algorithm, other }
    }

    pub fn update(&mut self, bytes: &[u8]) {
        self.md5.update(bytes);
        self.other.update(bytes);
    }

    pub fn finish(self) -> Sums {
        let all = self.other.finalize();
        let value = [
            all.checksum_crc32,
            all.checksum_crc32c,
            all.checksum_crc64nvme,
            all.checksum_sha1,
            all.checksum_sha256,
        ];
        let sum = self
            .algorithm
            .zip(value.into_iter().flatten().next())
            .map(|(algorithm, value)| Sum(algorithm, value));
        Sums { md5: self.md5.finalize(), sum }
    }
}

impl Sums {
    pub fn etag(&self) -> String {
        HEXLOWER.encode(&self.md5)
    }
}

/// Converts a file's CRC to a checksum. The file CRC is the same as S3's CRC32.
pub fn of_file(crc: u32) -> Sum {
    Sum(Algorithm::Crc32, BASE64.encode(&crc.to_be_bytes()))
}

/// Returns the ETag of an object whose parts have these ETags.
pub fn etag_of_parts(etags: &[&str]) -> String {
    let mut hasher = Hasher::new(None);
    etags.iter().for_each(|etag| hasher.update(&HEXLOWER.decode(etag.as_bytes()).unwrap_or_default()));
    format!("{}-{}", hasher.finish().etag(), etags.len())
}

/// Returns the checksum of the parts' checksums.
pub fn composite(algorithm: Algorithm, values: &[String]) -> Option<Sum> {
    let mut hasher = Hasher::new(Some(algorithm));
    for value in values {
        hasher.update(&BASE64.decode(value.as_bytes()).ok()?);
    }
    hasher.finish().sum.map(|Sum(_, value)| Sum(algorithm, format!("{value}-{}", values.len())))
}

/// Combines the CRCs and sizes of parts into the CRC of the whole object. Returns `None` if the algorithm is
/// not a CRC.
pub fn whole(algorithm: Algorithm, values: &[String], sizes: &[u64]) -> Option<Sum> {
    let (crc, bytes) = match algorithm {
        Algorithm::Crc32 => (CrcAlgorithm::Crc32IsoHdlc, 4),
        Algorithm::Crc32c => (CrcAlgorithm::Crc32Iscsi, 4),
        Algorithm::Crc64nvme => (CrcAlgorithm::Crc64Nvme, 8),
        Algorithm::Sha1 | Algorithm::Sha256 => return None,
    };
    let all = values.iter().zip(sizes).try_fold(0, |all, (value, &size)| {
        let part =
            BASE64.decode(value.as_bytes()).ok()?.iter().fold(0, |part, &byte| part << 8 | u64::from(byte));
        Some(crc_fast::checksum_combine(crc, all, part, size))
    })?;
    Some(Sum(algorithm, BASE64.encode(&all.to_be_bytes()[8 - bytes..])))
}

/// Builds an `s3s` structure with the field for a [`Sum`] filled in.
macro_rules! with_sum {
    ($sum:expr, $kind:ident { $($field:ident: $value:expr),* $(,)? }) => {{
        use eggs_s3_core::record::{Algorithm, Sum};
        let sum: Option<&Sum> = $sum;
        let of = |algorithm| sum.filter(|sum| sum.0 == algorithm).map(|sum| sum.1.clone());
        #[allow(clippy::needless_update, reason = "some structures have no other fields")]
        $kind {
            checksum_crc32: of(Algorithm::Crc32),
            checksum_crc32c: of(Algorithm::Crc32c),
            checksum_crc64nvme: of(Algorithm::Crc64nvme),
            checksum_sha1: of(Algorithm::Sha1),
            checksum_sha256: of(Algorithm::Sha256),
            $($field: $value,)*
            ..Default::default()
        }
    }};
}
pub(crate) use with_sum;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn part_crcs_combine_to_the_whole_object_crc() {
        for algorithm in [Algorithm::Crc32, Algorithm::Crc32c, Algorithm::Crc64nvme] {
            let sum = |text: &str| {
                let mut hasher = Hasher::new(Some(algorithm));
                hasher.update(text.as_bytes());
                hasher.finish().sum.unwrap()
            };
            let parts = ["hello", ", world", ""].map(|part| sum(part).1);
            assert_eq!(whole(algorithm, &parts, &[5, 7, 0]), Some(sum("hello, world")));
        }
    }
}
