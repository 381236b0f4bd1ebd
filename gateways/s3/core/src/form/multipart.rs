//! Streaming parser for `multipart/form-data` bodies (RFC 7578). Only the fields before the file are
//! buffered.

use bytes::{Buf as _, Bytes, BytesMut};
use memchr::memmem;

use super::PostForm;
use crate::refusal::{Result, refuse};

/// Maximum size of everything before the file, and separately of everything after it. S3 allows 20 KiB.
pub const FIELDS_BYTES_MAX: usize = 64 << 10;
/// Maximum length of the multipart boundary, as set by RFC 2046.
const BOUNDARY_BYTES_MAX: usize = 70;
const END_OF_HEADERS: &[u8] = b"\r\n\r\n";
const FILE: &str = "file";

/// Reads the fields that come before the file.
#[derive(Debug)]
pub struct FieldReader {
    /// The separator between two parts: a line break, two dashes and the boundary.
    delimiter: Vec<u8>,
    /// Unparsed input, starting with the value of `field`.
    unread: BytesMut,
    /// The name of the current field, or `None` before the first part.
    field: Option<String>,
    form: PostForm,
    read_bytes: usize,
}

/// Reads the contents of the file, and what follows it.
#[derive(Debug)]
pub struct FormFileReader {
    delimiter: Vec<u8>,
    unread: BytesMut,
    has_ended: bool,
}

/// The parameters of a part's `Content-Disposition`.
struct Disposition {
    /// The field name, in lower case.
    name: String,
    filename: Option<String>,
}

impl FieldReader {
    pub fn new(content_type: &str) -> Result<FieldReader> {
        let boundary = parameter(content_type, "boundary").unwrap_or_default();
        if !(1..=BOUNDARY_BYTES_MAX).contains(&boundary.len()) {
            refuse!(MalformedPOSTRequest, "the header Content-Type has no valid boundary");
        }
        Ok(FieldReader {
            delimiter: format!("\r\n--{boundary}").into_bytes(),
            // Start with a line break, because the first delimiter may lack its own.
            unread: BytesMut::from(&b"\r\n"[..]),
            field: None,
            form: PostForm::default(),
            read_bytes: 0,
        })
    }

    /// Takes the next bytes of the body. Returns the form once its file begins.
    pub fn take(&mut self, bytes: &[u8]) -> Result<Option<(PostForm, FormFileReader)>> {
        self.unread.extend_from_slice(bytes);
        while let Some(next) = self.next_part()? {
            if next.name != FILE {
                self.field = Some(next.name);
                continue;
            }
            let form = std::mem::take(&mut self.form).with_filename(&next.filename.unwrap_or_default())?;
            let file = FormFileReader {
                delimiter: self.delimiter.clone(),
                unread: self.unread.split(),
                has_ended: false,
            };
            return Ok(Some((form, file)));
        }
        check_size(self.read_bytes + self.unread.len()).map(|()| None)
    }

    /// Finishes the current field, and reads the headers of the next part. Returns `None` if they have not
    /// arrived yet.
    fn next_part(&mut self) -> Result<Option<Disposition>> {
        let Some(value_bytes) = memmem::find(&self.unread, &self.delimiter) else { return Ok(None) };
        let rest = &self.unread[value_bytes + self.delimiter.len()..];
        if rest.starts_with(b"--") {
            refuse!(IncorrectNumberOfFilesInPostRequest, "the form has no field {FILE:?}");
        }
        let Some(header_bytes) = memmem::find(rest, END_OF_HEADERS) else { return Ok(None) };
        let step = value_bytes + self.delimiter.len() + header_bytes + END_OF_HEADERS.len();
        self.read_bytes += step;
        check_size(self.read_bytes)?;
        let next = Disposition::of(&rest[..header_bytes])?;
        if let Some(name) = self.field.take() {
            self.form.add(name, text(&self.unread[..value_bytes])?)?;
        }
        self.unread.advance(step);
        Ok(Some(next))
    }
}

impl FormFileReader {
    /// Returns the number of bytes that were consumed but not yet returned.
    pub fn held_bytes(&self) -> usize {
        self.unread.len()
    }

    /// Takes the next bytes of the body, and returns those that are now known to belong to the file.
    pub fn take(&mut self, bytes: &[u8]) -> Result<Bytes> {
        self.unread.extend_from_slice(bytes);
        if self.has_ended {
            return check_size(self.unread.len()).map(|()| Bytes::new());
        }
        let end = memmem::find(&self.unread, &self.delimiter);
        self.has_ended = end.is_some();
        // The last bytes may be the beginning of the delimiter.
        let known = end.unwrap_or(self.unread.len().saturating_sub(self.delimiter.len() - 1));
        let contents = self.unread.split_to(known).freeze();
        check_size(self.unread.len()).map(|()| contents)
    }

    /// Checks that the body has ended with the end of the form. Fields after the file are ignored, as in S3.
    pub fn end(&self) -> Result<()> {
        let mut rest = &self.unread[..];
        while let Some(start) = memmem::find(rest, &self.delimiter) {
            rest = &rest[start + self.delimiter.len()..];
            if rest.starts_with(b"--") {
                return Ok(());
            }
            let Some(header_bytes) = memmem::find(rest, END_OF_HEADERS) else { break };
            if Disposition::of(&rest[..header_bytes])?.name == FILE {
                refuse!(IncorrectNumberOfFilesInPostRequest, "a form must have only one file");
            }
            // Skip past the headers, so that they are scanned only once. Otherwise thousands of delimiters
            // before one blank line would cost seconds.
            rest = &rest[header_bytes..];
        }
        refuse!(MalformedPOSTRequest, "the form does not end with its boundary")
    }
}

impl Disposition {
    fn of(headers: &[u8]) -> Result<Disposition> {
        let mut lines = text(headers)?.split("\r\n").filter_map(|line| line.split_once(':'));
        let found = lines.find(|(name, _)| name.eq_ignore_ascii_case("content-disposition"));
        let value = found.map_or("", |(_, value)| value);
        let Some(name) = parameter(value, "name") else {
            refuse!(MalformedPOSTRequest, "a part of the form has no name");
        };
        Ok(Disposition {
            name: name.to_ascii_lowercase(),
            filename: parameter(value, "filename").map(str::to_owned),
        })
    }
}

fn check_size(bytes: usize) -> Result<()> {
    if bytes > FIELDS_BYTES_MAX {
        refuse!(
            MaxPostPreDataLengthExceededError,
            "a form must have one file, with at most {FIELDS_BYTES_MAX} bytes before it and after it"
        );
    }
    Ok(())
}

fn text(bytes: &[u8]) -> Result<&str> {
    let Ok(text) = std::str::from_utf8(bytes) else {
        refuse!(MalformedPOSTRequest, "the fields of a form must be UTF-8");
    };
    Ok(text)
}

/// Returns a parameter of a header such as `form-data; name="a"`. Browsers send a quote as `%22`, and a
/// backslash unescaped.
fn parameter<'a>(header: &'a str, wanted: &str) -> Option<&'a str> {
    let mut rest = header;
    loop {
        let (name, after) = rest.split_once(';')?.1.split_once('=')?;
        let (value, after) = match after.strip_prefix('"') {
            Some(quoted) => quoted.split_once('"')?,
            None => after.split_at(after.find([';', ' ']).unwrap_or(after.len())),
        };
        if name.trim().eq_ignore_ascii_case(wanted) {
            return Some(value);
        }
        rest = after;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const KEY: &str = "--b\r\nContent-Disposition: form-data; name=\"Key\"\r\n\r\nin/${filename}\r\n";
    const BEGIN_FILE: &str = "--b\r\ncontent-disposition: form-data; filename=\"C:\\a\\x; name=y\"; name=file\r\n\
                              Content-Type: text/plain\r\n\r\n";
    const SUBMIT: &str = "--b\r\nContent-Disposition: form-data; name=\"submit\"\r\n\r\nGo\r\n";

    /// Parses the form and the file from a body that arrives in steps of this size.
    fn read(body: &[u8], step: usize) -> Result<(PostForm, Vec<u8>)> {
        let mut reader = FieldReader::new("multipart/form-data; charset=utf-8; boundary=b")?;
        let mut steps = body.chunks(step);
        let (form, mut file) = loop {
            let Some(bytes) = steps.next() else { refuse!(IncompleteBody, "no file has begun") };
            if let Some(begun) = reader.take(bytes)? {
                break begun;
            }
        };
        let mut contents = file.take(&[])?.to_vec();
        for bytes in steps {
            contents.extend(file.take(bytes)?);
        }
        file.end().map(|()| (form, contents))
    }

    proptest! {
        #[test]
        fn file_is_parsed_however_the_body_is_split(contents in "(\r|\n|\r\n-|-|--c|xb){0,40}", step in 1..300_usize) {
            let body = format!("{KEY}{BEGIN_FILE}{contents}\r\n{SUBMIT}--b--\r\n");
            let (form, found) = read(body.as_bytes(), step).unwrap();
            prop_assert_eq!(found, contents.as_bytes());
            prop_assert_eq!(form.key(), Ok("in/x; name=y"));
            prop_assert_eq!(form.field("submit"), None);
        }
    }

    /// S3-4.
    #[test]
    fn truncated_form_is_rejected() {
        let body = format!("{KEY}{BEGIN_FILE}contents\r\n{SUBMIT}--b--");
        assert!(read(body.as_bytes(), 7).is_ok());
        for cut in 0..body.len() {
            assert!(read(&body.as_bytes()[..cut], 7).is_err(), "{cut}");
        }
    }

    #[test]
    fn malformed_forms_are_rejected() {
        let long = "x".repeat(FIELDS_BYTES_MAX);
        for (body, code) in [
            (format!("{KEY}--b--"), "IncorrectNumberOfFilesInPostRequest"),
            (format!("{KEY}{BEGIN_FILE}a\r\n{BEGIN_FILE}b\r\n--b--"), "IncorrectNumberOfFilesInPostRequest"),
            (format!("{KEY}{KEY}{BEGIN_FILE}a\r\n--b--"), "InvalidArgument"),
            (format!("--b\r\n\r\na\r\n{BEGIN_FILE}a\r\n--b--"), "MalformedPOSTRequest"),
            (format!("{KEY}{long}"), "MaxPostPreDataLengthExceededError"),
            (format!("{KEY}{BEGIN_FILE}a\r\n{SUBMIT}{long}"), "MaxPostPreDataLengthExceededError"),
        ] {
            for step in [1000, usize::MAX] {
                assert_eq!(read(body.as_bytes(), step).unwrap_err().code, code, "{step}: {body:.300}");
            }
        }
    }

    #[test]
    fn delimiter_inside_part_headers_does_not_start_a_part() {
        let body = format!(
            "{KEY}{BEGIN_FILE}a\r\n--b\r\nContent-Disposition: form-data; name=a\r\n{BEGIN_FILE}\r\n--b--"
        );
        assert_eq!(read(body.as_bytes(), 7).unwrap().1, b"a");
    }
}
