//! Buckets as host names: `data.s3.example.com` under the domain `s3.example.com`.

use crate::key;
use crate::refusal::{Result, refuse};

/// Validates a domain entered by an operator, and returns it in lower case.
pub fn domain(text: &str) -> std::result::Result<String, String> {
    let is_label = |label: &str| {
        !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
    };
    // Reject a domain that ends in a number, because the beginning of an IP address would then be taken for a
    // bucket name.
    let ends_in_number = text.rsplit('.').next().is_some_and(|last| last.parse::<u64>().is_ok());
    if ends_in_number || !text.split('.').all(is_label) {
        return Err("a host name without a scheme or a port is expected, such as s3.example.com".to_owned());
    }
    Ok(text.to_ascii_lowercase())
}

/// Returns the bucket that the `Host` header names, or `None` if the host is not under a configured domain,
/// in which case the path names the bucket.
pub fn bucket(domains: &[String], host: &str) -> Result<Option<String>> {
    if domains.is_empty() {
        return Ok(None);
    }
    let name = host.rsplit_once(':').map_or(host, |(name, _port)| name);
    let name = name.trim_end_matches('.').to_ascii_lowercase();
    if domains.contains(&name) {
        return Ok(None);
    }
    let candidates =
        domains.iter().filter_map(|domain| name.strip_suffix(domain.as_str())?.strip_suffix('.'));
    match candidates.min_by_key(|bucket| bucket.len()) {
        Some(bucket) if !key::is_bucket(bucket) => {
            refuse!(InvalidBucketName, "the host does not begin with a valid bucket name")
        }
        bucket => Ok(bucket.map(str::to_owned)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_subdomains_of_a_configured_domain_name_a_bucket() {
        let domains = ["Example.com", "s3.example.com"].map(|text| domain(text).unwrap());
        for (host, expected) in [
            ("data.s3.example.com", Ok(Some("data"))),
            ("My.Data.S3.example.com.:9000", Ok(Some("my.data"))),
            ("data.example.com", Ok(Some("data"))),
            ("s3.example.com:9000", Ok(None)),
            ("notexample.com", Ok(None)),
            ("gateway.internal", Ok(None)),
            ("127.0.0.1:9000", Ok(None)),
            ("[::1]", Ok(None)),
            ("a/b.example.com", Err("InvalidBucketName")),
            (".example.com", Err("InvalidBucketName")),
        ] {
            let found = bucket(&domains, host).map_err(|refusal| refusal.code);
            assert_eq!(found, expected.map(|name| name.map(str::to_owned)), "{host}");
        }
        for wrong in ["", "https://example.com", "example.com:9000", ".example.com", "0.0.1"] {
            assert!(domain(wrong).is_err(), "{wrong}");
        }
    }
}
