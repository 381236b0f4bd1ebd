//! Interprets the fields of uploads by HTML form.
//!
//! Forms are never passed to `s3s` 0.17. It would buffer a file of unknown length in memory, expire a SigV4
//! form after 15 minutes regardless of its policy, and apply a policy without a bucket to all buckets.

mod multipart;
mod policy;

use std::collections::BTreeMap;

pub use self::multipart::{FIELDS_BYTES_MAX, FieldReader, FormFileReader};
pub use self::policy::Policy;
use crate::record::HEADERS;
use crate::refusal::{Result, refuse};

/// Placeholder for the file's name, allowed in any field.
const FILENAME: &str = "${filename}";
/// Prefix of field names that are ignored.
const IGNORED: &str = "x-ignore-";
const SIGV4_FIELDS: [&str; 4] = ["x-amz-algorithm", "x-amz-credential", "x-amz-date", "x-amz-signature"];
/// Fields that become headers of the upload, in addition to `x-amz-*` and the headers that are stored with an
/// object.
const CHECKS: [&str; 3] = ["content-md5", "if-match", "if-none-match"];
/// Fields that are rejected, because as headers they would turn the upload into a copy or change how its body
/// is read.
const REFUSED: [&str; 4] =
    ["x-amz-copy-source", "x-amz-content-sha256", "x-amz-decoded-content-length", "x-amz-trailer"];

/// The fields that come before the file.
#[derive(Debug, Default)]
pub struct PostForm {
    /// The fields, by lowercase name.
    fields: BTreeMap<String, String>,
}

/// The signature that authorises a form. The signed text is the policy in base64.
#[derive(Debug, PartialEq, Eq)]
pub struct Signature<'a> {
    pub key_id: &'a str,
    pub policy: &'a str,
    pub value: &'a str,
    pub version: FormSignatureVersion<'a>,
}

#[derive(Debug, PartialEq, Eq)]
pub enum FormSignatureVersion<'a> {
    V2,
    /// The scope is `DATE/REGION/s3/aws4_request`.
    V4 {
        scope: &'a str,
    },
}

/// The response that the browser gets after the upload.
#[derive(Debug, PartialEq, Eq)]
pub enum Success<'a> {
    Redirect(&'a str),
    /// Status 201, with XML that describes the object.
    Created,
    /// This status, without a body.
    Empty(u16),
}

impl PostForm {
    fn add(&mut self, name: String, value: &str) -> Result<()> {
        match self.fields.get_mut(&name) {
            None => drop(self.fields.insert(name, value.to_owned())),
            Some(_) if name == "key" => refuse!(InvalidArgument, "the field {name:?} is repeated"),
            // Join the values of a repeated field. The policy is checked against the joined value, as in S3.
            Some(values) => values.extend([",", value]),
        }
        Ok(())
    }

    /// Replaces `${filename}`, before the policy sees the fields. Some browsers send a whole path.
    fn with_filename(mut self, path: &str) -> Result<PostForm> {
        let filename = path.rsplit(['/', '\\']).next().unwrap_or_default();
        let count: usize = self.fields.values().map(|value| value.matches(FILENAME).count()).sum();
        if count * filename.len() > FIELDS_BYTES_MAX {
            refuse!(
                MaxPostPreDataLengthExceededError,
                "the form's fields reference the file name too many times"
            );
        }
        self.fields.values_mut().for_each(|value| *value = value.replace(FILENAME, filename));
        Ok(self)
    }

    /// Records the bucket that the form was sent to, so that its policy must have a condition for the bucket.
    pub fn set_bucket(&mut self, bucket: &str) -> Result<()> {
        if self.fields.insert("bucket".to_owned(), bucket.to_owned()).is_some_and(|named| named != bucket) {
            refuse!(AccessDenied, "the form names a different bucket than its URL");
        }
        Ok(())
    }

    pub fn field(&self, name: &str) -> Option<&str> {
        self.fields.get(name).map(String::as_str)
    }

    fn needed(&self, name: &str) -> Result<&str> {
        match self.field(name) {
            Some(value) if !value.is_empty() => Ok(value),
            _ => refuse!(InvalidArgument, "the form needs the field {name:?}, before its file"),
        }
    }

    pub fn key(&self) -> Result<&str> {
        self.needed("key")
    }

    /// Returns the form's signature, or `None` if the form is anonymous.
    pub fn signature(&self) -> Result<Option<Signature<'_>>> {
        let has_any = |names: &[&str]| names.iter().any(|name| self.fields.contains_key(*name));
        if has_any(&SIGV4_FIELDS) {
            return self.signature_v4().map(Some);
        }
        if !has_any(&["awsaccesskeyid", "policy", "signature"]) {
            return Ok(None);
        }
        Ok(Some(Signature {
            key_id: self.needed("awsaccesskeyid")?,
            policy: self.needed("policy")?,
            value: self.needed("signature")?,
            version: FormSignatureVersion::V2,
        }))
    }

    fn signature_v4(&self) -> Result<Signature<'_>> {
        if self.needed("x-amz-algorithm")? != "AWS4-HMAC-SHA256" {
            refuse!(InvalidArgument, "x-amz-algorithm must be AWS4-HMAC-SHA256");
        }
        let time = self.needed("x-amz-date")?;
        let (key_id, scope) = self.needed("x-amz-credential")?.split_once('/').unwrap_or_default();
        let words = scope.split('/').collect::<Vec<_>>();
        if !matches!(words[..], [date, _, "s3", "aws4_request"] if time.get(..8) == Some(date)) {
            refuse!(
                InvalidArgument,
                "x-amz-credential must be KEY/DATE/REGION/s3/aws4_request, with the day of x-amz-date"
            );
        }
        Ok(Signature {
            key_id,
            policy: self.needed("policy")?,
            value: self.needed("x-amz-signature")?,
            version: FormSignatureVersion::V4 { scope },
        })
    }

    /// Returns the headers of the equivalent `PutObject` request, without its tags. The `guard` module
    /// validates these headers.
    pub fn headers(&self) -> Result<Vec<(&str, &str)>> {
        let mut headers = Vec::new();
        for (name, value) in &self.fields {
            let name = if name == "acl" { "x-amz-acl" } else { name.as_str() };
            if REFUSED.contains(&name) {
                refuse!(InvalidArgument, "a form cannot have the field {name}");
            }
            let is_header = name.starts_with("x-amz-") || HEADERS.contains(&name) || CHECKS.contains(&name);
            // A browser also sends the inputs that were left empty.
            let is_given = !value.is_empty() || name.starts_with("x-amz-meta-");
            if is_header && is_given && !SIGV4_FIELDS.contains(&name) {
                headers.push((name, value.as_str()));
            }
        }
        Ok(headers)
    }

    /// Returns the response that the form asks for. An invalid URL or status is ignored, as in S3.
    pub fn success(&self) -> Success<'_> {
        let is_url = |url: &&str| {
            (url.starts_with("https://") || url.starts_with("http://")) && !url.contains(char::is_control)
        };
        let redirect = self.field("success_action_redirect").or(self.field("redirect")).filter(is_url);
        match (redirect, self.field("success_action_status")) {
            (Some(url), _) => Success::Redirect(url),
            (None, Some("200")) => Success::Empty(200),
            (None, Some("201")) => Success::Created,
            (None, _) => Success::Empty(204),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const V4: &str = "policy=p&x-amz-algorithm=AWS4-HMAC-SHA256&x-amz-credential=k/20300101/r/s3/aws4_request\
                      &x-amz-date=20300101T000000Z&x-amz-signature=s";

    pub(super) fn form(fields: &str) -> PostForm {
        let pairs = fields.split('&').filter_map(|pair| pair.split_once('='));
        PostForm { fields: pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect() }
    }

    #[test]
    fn incomplete_signature_is_rejected_not_treated_as_anonymous() {
        assert_eq!(form("key=a").signature(), Ok(None));
        assert_eq!(form(V4).signature().unwrap().unwrap().key_id, "k");
        for wrong in [
            "policy=p",
            "awsaccesskeyid=k&policy=p",
            "awsaccesskeyid=k&signature=s",
            &V4.replace("policy", "other"),
            &V4.replace("/s3/", "/sts/"),
            &V4.replace("01T", "02T"),
        ] {
            assert_eq!(form(wrong).signature().unwrap_err().code, "InvalidArgument", "{wrong}");
        }
    }

    #[test]
    fn fields_become_headers_but_cannot_change_the_operation() {
        let given = form(&format!("{V4}&acl=private&content-length=1&expires=&host=h&x-amz-meta-a="));
        assert_eq!(given.headers().unwrap(), [("x-amz-acl", "private"), ("x-amz-meta-a", "")]);
        assert!(form("x-amz-copy-source=b/secret").headers().is_err());
        assert!(form("bucket=a").set_bucket("b").is_err());
        assert_eq!(form("redirect=javascript:1&success_action_status=404").success(), Success::Empty(204));
    }
}
