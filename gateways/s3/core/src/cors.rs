//! Which web pages of other origins may use the gateway (CORS).
//!
//! A preflight is not signed, and the directory of a bucket depends on the access key. So the gateway's list
//! of origins answers preflights, and the rules of a bucket narrow that list for the real requests.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::record::{self, Xattrs};
use crate::refusal::{Result, refuse};

/// The extended attribute of a bucket's directory that stores the bucket's CORS rules, as JSON.
pub const RULES: &str = "eggs.s3.cors";
/// The HTTP methods that S3 uses.
pub const METHODS: [&str; 5] = ["GET", "HEAD", "PUT", "POST", "DELETE"];
/// Maximum number of rules, the same as in S3.
const RULES_MAX: usize = 100;
/// Maximum size of the rules. A directory's attributes are limited to 64 KiB, which must also hold its tags.
const RULES_BYTES_MAX: usize = 16 << 10;

/// A CORS rule of a bucket. `headers` and `max_age_s` are stored but not applied, because they only affect
/// preflights.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct CorsBucketRule {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    pub origins: Vec<String>,
    pub methods: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub headers: Vec<String>,
    /// The response headers that a page may read, in addition to `ETag`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub exposed: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_age_s: Option<i32>,
}

/// The parts of a response that a page may read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CorsSharing {
    Nothing,
    /// A page may read the whole response, because the bucket has no CORS rules.
    Everything,
    ByRule(CorsBucketRule),
}

/// Checks an origin that an operator has typed, and returns it as browsers send it.
pub fn origin(text: &str) -> std::result::Result<String, String> {
    let text = text.strip_suffix('/').unwrap_or(text).to_ascii_lowercase();
    let is_host = |host: &str| {
        !host.is_empty()
            && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"*.-_:[]".contains(&byte))
    };
    let is_origin = text.split_once("://").is_some_and(|(scheme, host)| is_host(scheme) && is_host(host));
    if text != "*" && (!is_origin || text.matches('*').count() > 1) {
        return Err("an origin must look like https://app.example.com, https://*.example.com or *".to_owned());
    }
    let default_port = if text.starts_with("https:") { ":443" } else { ":80" };
    Ok(text.strip_suffix(default_port).unwrap_or(&text).to_owned())
}

/// Whether one of the patterns matches an origin. In a pattern, `*` stands for any text.
pub fn is_listed(patterns: &[String], origin: &str) -> bool {
    let origin = origin.to_ascii_lowercase();
    patterns.iter().map(|pattern| pattern.to_ascii_lowercase()).any(|pattern| match pattern.split_once('*') {
        Some((start, end)) => origin.strip_prefix(start).is_some_and(|rest| rest.ends_with(end)),
        None => pattern == origin,
    })
}

impl CorsSharing {
    /// Returns which parts of a response a page may read, for an origin that the gateway allows. The first
    /// matching rule decides, as in S3.
    pub fn of(rules: Option<Vec<CorsBucketRule>>, origin: &str, method: &str) -> CorsSharing {
        let Some(rules) = rules else { return CorsSharing::Everything };
        let allows = |rule: &CorsBucketRule| {
            is_listed(&rule.origins, origin) && rule.methods.iter().any(|known| known == method)
        };
        rules.into_iter().find(allows).map_or(CorsSharing::Nothing, CorsSharing::ByRule)
    }
}

/// Returns the rules of the bucket whose directory has these attributes. Damaged rules allow nothing.
pub fn rules(xattrs: &Xattrs) -> Option<Vec<CorsBucketRule>> {
    record::find(xattrs, RULES).map(|json| serde_json::from_slice(json).unwrap_or_default())
}

/// Returns the attribute that stores these rules, which must stay within the origins that the gateway has
/// `listed`.
pub fn rules_xattr(rules: &[CorsBucketRule], listed: &[String]) -> Result<(Bytes, Bytes)> {
    if listed.is_empty() {
        refuse!(NotImplemented, "this gateway allows no other origins: start it with --cors-origin");
    }
    let json = serde_json::to_vec(rules).unwrap_or_default();
    if !(1..=RULES_MAX).contains(&rules.len()) || json.len() > RULES_BYTES_MAX {
        refuse!(
            MalformedXML,
            "a bucket must have 1 to {RULES_MAX} CORS rules, in at most {RULES_BYTES_MAX} bytes"
        );
    }
    rules.iter().try_for_each(|rule| check(rule, listed))?;
    Ok((RULES.into(), json.into()))
}

fn check(rule: &CorsBucketRule, listed: &[String]) -> Result<()> {
    if rule.origins.is_empty() || rule.methods.is_empty() {
        refuse!(MalformedXML, "a CORS rule needs an origin and a method");
    }
    if let Some(method) = rule.methods.iter().find(|method| !METHODS.contains(&method.as_str())) {
        refuse!(InvalidRequest, "{method:?} is not an S3 method");
    }
    let is_name =
        |name: &str| !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_graphic() && byte != b',');
    if let Some(name) = rule.exposed.iter().find(|name| !is_name(name)) {
        refuse!(InvalidRequest, "{name:?} is not a valid header name");
    }
    for origin in &rule.origins {
        if origin.matches('*').count() > 1 {
            refuse!(InvalidRequest, "the origin {origin:?} has more than one *");
        }
        if !is_listed(listed, origin) {
            refuse!(InvalidRequest, "the origin {origin:?} is not allowed by the gateway's --cors-origin");
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(origin: &str, method: &str) -> CorsBucketRule {
        CorsBucketRule {
            origins: vec![origin.to_owned()],
            methods: vec![method.to_owned()],
            ..CorsBucketRule::default()
        }
    }

    #[test]
    fn origin_patterns_must_match_the_whole_origin() {
        let listed = ["HTTPS://app.test:443/", "https://*.example.com"].map(|text| origin(text).unwrap());
        for (page, is_allowed) in [
            ("https://app.test", true),
            ("https://a.b.example.com", true),
            ("http://app.test", false),
            ("https://app.test:8443", false),
            ("https://app.test.other", false),
            ("https://notexample.com", false),
            ("https://a.example.com.other", false),
            ("null", false),
        ] {
            assert_eq!(is_listed(&listed, page), is_allowed, "{page}");
        }
        assert!(!is_listed(&["ab*ba".to_owned()], "aba"));
        for wrong in ["", "app.test", "https://app.test/path", "https://*.*.test", "null"] {
            assert!(origin(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn bucket_rules_can_only_narrow_the_gateway_origins() {
        let listed = ["https://*.test".to_owned()];
        for (wrong, code) in [
            (rule("*", "GET"), "InvalidRequest"),
            (rule("https://a.other", "GET"), "InvalidRequest"),
            (rule("https://*.*.test", "GET"), "InvalidRequest"),
            (rule("https://a.test", "PATCH"), "InvalidRequest"),
            (CorsBucketRule::default(), "MalformedXML"),
        ] {
            assert_eq!(rules_xattr(&[wrong], &listed).unwrap_err().code, code);
        }
        let given = [rule("https://*.a.test", "GET"), rule("https://b.test", "PUT")];
        let xattrs = vec![rules_xattr(&given, &listed).unwrap()];
        let stored = r#"[{"origins":["https://*.a.test"],"methods":["GET"]},{"origins":["https://b.test"],"methods":["PUT"]}]"#;
        assert_eq!(xattrs[0].1, stored);
        assert_eq!(
            CorsSharing::of(rules(&xattrs), "https://b.test", "PUT"),
            CorsSharing::ByRule(given[1].clone())
        );
        assert_eq!(CorsSharing::of(rules(&xattrs), "https://b.test", "GET"), CorsSharing::Nothing);
        assert_eq!(CorsSharing::of(rules(&Vec::new()), "https://b.test", "GET"), CorsSharing::Everything);
    }
}
