//! Which bytes of a file a request gets: the headers `Range`, `If-Range` and `ETag`.

use std::ops::Range;

use eggs_client::FileReader;
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};

/// The bytes of a file that a response has, with the status and the headers that describe them.
#[derive(Debug)]
pub struct Selection {
    pub range: Range<u64>,
    pub status: StatusCode,
    pub headers: HeaderMap,
}

/// The requested range lies beyond the file. The response has the status 416 and these headers.
#[derive(Debug)]
pub struct Unsatisfiable {
    pub headers: [(HeaderName, HeaderValue); 1],
}

impl Selection {
    /// Selects the whole file.
    pub fn whole(file: &FileReader) -> Selection {
        let headers = HeaderMap::from_iter([
            (header::CONTENT_LENGTH, HeaderValue::from(file.size())),
            (header::ACCEPT_RANGES, HeaderValue::from_static("bytes")),
            (header::ETAG, etag(file)),
        ]);
        Selection { range: 0..file.size(), status: StatusCode::OK, headers }
    }

    /// Selects the byte range that a request's headers ask for, or the whole file if `If-Range` names another
    /// version.
    pub fn of(file: &FileReader, request: &HeaderMap) -> Result<Selection, Unsatisfiable> {
        let whole = Selection::whole(file);
        let size = file.size();
        let is_same_version = request.get(header::IF_RANGE).is_none_or(|tag| *tag == etag(file));
        let range = request.get(header::RANGE).and_then(|range| range_of(range.to_str().ok()?, size));
        let Some(range) = range.filter(|_| is_same_version) else { return Ok(whole) };
        if range.is_empty() {
            return Err(Unsatisfiable {
                headers: [(header::CONTENT_RANGE, ascii(format!("bytes */{size}")))],
            });
        }
        let mut headers = whole.headers;
        headers.insert(header::CONTENT_LENGTH, HeaderValue::from(range.end - range.start));
        headers
            .insert(header::CONTENT_RANGE, ascii(format!("bytes {}-{}/{size}", range.start, range.end - 1)));
        Ok(Selection { range, status: StatusCode::PARTIAL_CONTENT, headers })
    }
}

/// Returns a file's ETag. A version never changes, so its id is a strong tag.
fn etag(file: &FileReader) -> HeaderValue {
    ascii(format!("\"{:x}\"", file.inode().0))
}

fn ascii(text: String) -> HeaderValue {
    HeaderValue::try_from(text).expect("printable ASCII is a valid header")
}

/// Parses a `Range` header. Returns `None` if the header should be ignored, which RFC 9110 allows for
/// anything other than a single byte range. A range beyond the file is empty.
pub fn range_of(header: &str, size: u64) -> Option<Range<u64>> {
    let number = |text: &str| {
        (!text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit()))
            .then(|| text.parse().unwrap_or(u64::MAX))
    };
    match header.strip_prefix("bytes=")?.split_once('-')? {
        // A suffix of an empty file is the whole file, which `Content-Range` cannot express.
        ("", last) if size == 0 && number(last)? > 0 => None,
        ("", last) => Some(size.saturating_sub(number(last)?)..size),
        (first, "") => Some(number(first)?..size),
        (first, last) => {
            let (first, last): (u64, u64) =
                number(first).zip(number(last)).filter(|(first, last)| first <= last)?;
            Some(first..size.min(last.saturating_add(1)))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_parsing_follows_rfc_9110() {
        for (header, range) in [
            ("bytes=0-0", 0..1),
            ("bytes=2-", 2..10),
            ("bytes=-3", 7..10),
            ("bytes=-30", 0..10),
            ("bytes=5-99999999999999999999", 5..10),
        ] {
            assert_eq!(range_of(header, 10), Some(range), "{header}");
        }
        assert_eq!(range_of("bytes=-3", 0), None);
        assert!(
            ["bytes=10-", "bytes=11-12", "bytes=-0"]
                .iter()
                .all(|header| range_of(header, 10).unwrap().is_empty())
        );
        assert!(
            ["bytes=3-2", "bytes=0-1,3-4", "bytes=-", "lines=0-1", "bytes=+1-2"]
                .iter()
                .all(|header| range_of(header, 10).is_none())
        );
    }
}
