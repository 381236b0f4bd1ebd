//! The policy of a form: what its signer allows, and until when.

use std::ops::RangeInclusive;
use std::time::SystemTime;

use serde::Deserialize;
use serde_json::Value;

use super::{IGNORED, PostForm};
use crate::refusal::{Result, refuse};

/// The form fields that the policy need not have a condition for. Checksums are exempt because they can only
/// restrict an upload, and the policy's signer has not seen the file.
const FREE: [&str; 4] = ["awsaccesskeyid", "policy", "signature", "x-amz-signature"];
const FREE_PREFIXES: [&str; 2] = [IGNORED, "x-amz-checksum-"];

#[derive(Debug)]
pub struct Policy {
    expires_at: SystemTime,
    /// The conditions, each with its field name in lower case.
    conditions: Vec<(String, Condition)>,
    /// The allowed sizes of the file.
    pub sizes: RangeInclusive<u64>,
}

#[derive(Debug)]
enum Condition {
    Equals(String),
    StartsWith(String),
}

#[derive(Deserialize)]
struct Document {
    expiration: String,
    conditions: Vec<Value>,
}

/// Converts S3's extensions to strict JSON: a comma before a closing bracket, and the escapes `\$` and `\v`.
fn strict(mut policy: &[u8]) -> Vec<u8> {
    let mut json = Vec::with_capacity(policy.len());
    let mut is_in_text = false;
    loop {
        let (written, taken): (&[u8], usize) = match policy {
            [] => return json,
            [b'\\', b'$', ..] => (b"$", 2),
            [b'\\', b'v', ..] => (br"\u000b", 2),
            [b'\\', _, ..] => (&policy[..2], 2),
            [b',', rest @ ..] if !is_in_text && matches!(rest.trim_ascii_start(), [b']' | b'}', ..]) => {
                (b"", 1)
            }
            _ => (&policy[..1], 1),
        };
        is_in_text ^= written == b"\"";
        json.extend(written);
        policy = &policy[taken..];
    }
}

impl Policy {
    pub fn parse(json: &[u8]) -> Result<Policy> {
        let document: Document = match serde_json::from_slice(&strict(json)) {
            Ok(document) => document,
            Err(error) => refuse!(InvalidPolicyDocument, "the policy is not valid: {error}"),
        };
        let Ok(expires_at) = humantime::parse_rfc3339(&document.expiration) else {
            refuse!(InvalidPolicyDocument, "the expiration is not a time such as 2030-01-31T12:00:00Z");
        };
        let mut policy = Policy { expires_at, conditions: Vec::new(), sizes: 0..=u64::MAX };
        for condition in &document.conditions {
            if policy.add(condition).is_none() {
                refuse!(InvalidPolicyDocument, "the condition {condition} is not valid");
            }
        }
        Ok(policy)
    }

    /// Adds a condition, or returns `None` if it is not valid.
    fn add(&mut self, condition: &Value) -> Option<()> {
        if let Some(values) = condition.as_object().filter(|values| !values.is_empty()) {
            for (field, value) in values {
                self.conditions.push((field.to_ascii_lowercase(), Condition::Equals(text(value)?)));
            }
            return Some(());
        }
        let [operator, first, second] = condition.as_array()?.as_slice() else { return None };
        let condition = match operator.as_str()?.to_ascii_lowercase().as_str() {
            "eq" => Condition::Equals(text(second)?),
            "starts-with" => Condition::StartsWith(text(second)?),
            "content-length-range" => {
                let least: u64 = text(first)?.parse().ok()?;
                let most: u64 = text(second)?.parse().ok()?;
                self.sizes = least.max(*self.sizes.start())..=most.min(*self.sizes.end());
                return (!self.sizes.is_empty()).then_some(());
            }
            _ => return None,
        };
        self.conditions.push((first.as_str()?.strip_prefix('$')?.to_ascii_lowercase(), condition));
        Some(())
    }

    /// Checks that the form meets every condition, and that every field has a condition (S3-1). A missing
    /// field counts as empty.
    pub fn check(&self, form: &PostForm, now: SystemTime) -> Result<()> {
        if now >= self.expires_at {
            refuse!(AccessDenied, "the policy of the form has expired");
        }
        for (field, condition) in &self.conditions {
            if !condition.holds(field, form.field(field).unwrap_or_default()) {
                refuse!(AccessDenied, "the field {field:?} does not meet a condition of the policy");
            }
        }
        let is_covered = |field: &str| {
            FREE.contains(&field)
                || FREE_PREFIXES.iter().any(|prefix| field.starts_with(prefix))
                || self.conditions.iter().any(|(known, _)| known == field)
        };
        if let Some(field) = form.fields.keys().find(|field| !is_covered(field)) {
            refuse!(AccessDenied, "the policy has no condition for the field {field:?}");
        }
        Ok(())
    }
}

impl Condition {
    fn holds(&self, field: &str, value: &str) -> bool {
        match self {
            Condition::Equals(expected) => value == expected,
            // Check every listed type, because browsers treat `image/png, text/html` as HTML.
            Condition::StartsWith(prefix) if field == "content-type" => {
                value.split(',').all(|kind| kind.trim_start().starts_with(prefix))
            }
            Condition::StartsWith(prefix) => value.starts_with(prefix),
        }
    }
}

/// Returns a string or a number as text. Signers write numbers with or without quotes.
fn text(value: &Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(number) => Some(number.to_string()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::form::tests::form;

    fn policy(conditions: &str) -> Result<Policy> {
        Policy::parse(
            format!(r#"{{"expiration": "1970-01-01T00:01:00.000Z", "conditions": [{conditions}]}}"#)
                .as_bytes(),
        )
    }

    #[test]
    fn s3_json_extensions_are_rewritten_to_strict_json() {
        assert_eq!(strict(br#"{"a\",]": ["\$\\$\v", ],}"#), br#"{"a\",]": ["$\\$\u000b" ]}"#);
    }

    /// S3-1.
    #[test]
    fn form_may_only_contain_what_its_policy_allows() {
        let policy = policy(
            r#"{"Bucket": "b"}, ["STARTS-WITH", "$key", "ann/"], ["starts-with", "$Content-Type", "image/"],
               ["starts-with", "$x-amz-meta-a", ""], ["content-length-range", 1, "9"], ["content-length-range", 0, 5]"#,
        );
        let policy = policy.unwrap();
        assert_eq!(policy.sizes, 1..=5);
        let right = "bucket=b&key=ann/a&content-type=image/png";
        for (fields, is_allowed) in [
            (right.to_owned(), true),
            (format!("{right}&x-amz-meta-a=1&x-ignore-b=2&x-amz-checksum-crc32=3&signature=4"), true),
            (format!("{right}&x-amz-meta-b=1"), false),
            (format!("{right}&x-amz-server-side-encryption=AES256"), false),
            (format!("{right}&success_action_redirect=https://other.test"), false),
            (format!("{right}, text/html"), false),
            (right.replace("ann/", "bob/"), false),
            (right.replace("bucket=b", "bucket=bb"), false),
            ("bucket=b&key=ann/a".to_owned(), false),
        ] {
            assert_eq!(policy.check(&form(&fields), SystemTime::UNIX_EPOCH).is_ok(), is_allowed, "{fields}");
        }
        assert!(policy.check(&form(right), SystemTime::UNIX_EPOCH + Duration::from_secs(60)).is_err());
    }

    #[test]
    fn unrecognised_conditions_are_rejected() {
        for wrong in [
            "{}",
            "7",
            r#"{"key": null}"#,
            r#"["eq", "key", "a"]"#,
            r#"["ends-with", "$key", "a"]"#,
            r#"["content-length-range", 0]"#,
            r#"["content-length-range", -1, 0]"#,
            r#"["content-length-range", 2, 1]"#,
        ] {
            assert_eq!(policy(wrong).unwrap_err().code, "InvalidPolicyDocument", "{wrong}");
        }
        assert!(Policy::parse(br#"{"expiration": "2030-01-01 00:00:00", "conditions": []}"#).is_err());
        assert!(Policy::parse(br#"{"conditions": []}"#).is_err());
    }
}
