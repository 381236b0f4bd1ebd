//! Translates between bucket policies and the grants of the user `anonymous`.
//!
//! Policies are neither stored nor evaluated. A policy is accepted only if grants can express it, and the
//! policy that a client reads back is generated from the grants.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde_json::{Map, Value, json};

use crate::Refusal;
use crate::key;
use crate::record::{self, Xattrs};
use crate::refusal::{Result, refuse};

/// Maximum size of a policy, as in S3.
const POLICY_BYTES_MAX: usize = 20 << 10;
const ARN: &str = "arn:aws:s3:::";
const SUPPORTED: &str = "only public-read policies are supported: they allow the principal * the actions s3:GetObject on \
    BUCKET/* or BUCKET/DIRECTORY/*, and optionally s3:ListBucket and s3:GetBucketLocation, as `mc anonymous set download` \
    does";
/// The actions on objects that a grant for writing adds.
const WRITES: [&str; 4] =
    ["s3:AbortMultipartUpload", "s3:DeleteObject", "s3:ListMultipartUploadParts", "s3:PutObject"];
/// The extended attribute of a bucket's directory that lists the public prefixes that were typed with a star,
/// as JSON. The attribute gives no access. `mc` can revoke a prefix only if it reads back the same spelling.
pub const STARRED: &str = "eggs.s3.starred";

/// The rights of unsigned requests in a directory. Each variant includes the ones before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PublicAccess {
    /// Objects can be read by their keys, but not listed.
    Get,
    List,
    /// Only `eggsctl grant` can give this right. A policy can keep or revoke it.
    Write,
}

/// The public directories of a bucket, by their prefixes. A prefix is empty or ends with a slash. With
/// [`PublicAccess::Get`], a star may follow, as in `mc anonymous set download 'BUCKET/DIR/*'`.
pub type PublicPrefixes = BTreeMap<String, PublicAccess>;

/// The prefixes that the statements of a policy allow reading, listing and writing.
#[derive(Default)]
struct Allowed {
    read: BTreeSet<String>,
    listed: BTreeSet<String>,
    /// The allowed [`WRITES`] for each prefix.
    written: BTreeMap<String, BTreeSet<&'static str>>,
    lists_uploads: bool,
}

fn unsupported(what: impl std::fmt::Display) -> Refusal {
    Refusal { code: "NotImplemented", message: format!("{what}; {SUPPORTED}") }
}

fn public_writes() -> Refusal {
    unsupported(
        "a policy cannot allow writing, but `eggsctl grant anonymous DIR writer` lets everyone read, list, write and delete in a directory",
    )
}

/// Returns the grants that a policy for this bucket stands for. The policy may allow writing only where the
/// `existing` grants do, because `mc` sends back the parts of a policy that it does not change.
pub fn parse(policy: &str, bucket: &str, existing: &PublicPrefixes) -> Result<PublicPrefixes> {
    if policy.len() > POLICY_BYTES_MAX {
        refuse!(MalformedPolicy, "a policy may have at most {POLICY_BYTES_MAX} bytes");
    }
    let Ok(Value::Object(policy)) = serde_json::from_str(policy.trim_start_matches('\u{feff}')) else {
        refuse!(MalformedPolicy, "a policy must be a JSON object");
    };
    check_elements(&policy, &["Version", "Id", "ID", "Statement"])?;
    let Some(statements) = policy.get("Statement") else {
        return Err(unsupported("the policy has no Statement"));
    };
    let mut allowed = Allowed::default();
    for statement in one_or_many(statements) {
        let Some(statement) = statement.as_object() else {
            refuse!(MalformedPolicy, "a statement must be a JSON object");
        };
        allowed.add(statement, bucket)?;
    }
    allowed.into_grants(existing)
}

fn check_elements(object: &Map<String, Value>, known: &[&str]) -> Result<()> {
    match object.keys().find(|name| !known.contains(&name.as_str())) {
        Some(name) => Err(unsupported(format_args!("the policy has the element {name:?}"))),
        None => Ok(()),
    }
}

fn one_or_many(value: &Value) -> &[Value] {
    value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice)
}

fn strings<'a>(value: Option<&'a Value>, name: &str) -> Result<Vec<&'a str>> {
    let values = value.map(one_or_many).unwrap_or_default();
    match values.iter().map(Value::as_str).collect::<Option<Vec<_>>>() {
        Some(strings) if !strings.is_empty() => Ok(strings),
        _ => refuse!(MalformedPolicy, "a statement needs {name}, as a string or a list of strings"),
    }
}

/// Returns the value of an object whose only element has this name.
fn only<'a>(object: &'a Value, name: &str) -> Option<&'a Value> {
    object.as_object().filter(|object| object.len() == 1)?.get(name)
}

/// Checks that a prefix is a whole directory, and contains no wildcard or policy variable.
fn directory(prefix: &str) -> Result<String> {
    if prefix.contains(['*', '?']) || prefix.contains("${") {
        return Err(unsupported(format_args!("the prefix {prefix:?} has a wildcard or a variable")));
    }
    if !key::split(prefix)?.1.is_empty() {
        return Err(unsupported(format_args!(
            "the prefix {prefix:?} does not end with a slash, but only whole directories can be public: add the slash for a directory, or share a single object with a presigned URL"
        )));
    }
    Ok(prefix.to_owned())
}

/// Returns the prefixes that a statement with `s3:ListBucket` and this condition allows listing.
fn listed_prefixes(condition: Option<&Value>) -> Result<Vec<String>> {
    let Some(condition) = condition else { return Ok(vec![String::new()]) };
    if let Some(prefixes) = only(condition, "StringEquals").and_then(|test| only(test, "s3:prefix")) {
        // This comparison takes a star literally, so such a prefix does not allow listing its directory.
        let prefixes = strings(Some(prefixes), "s3:prefix")?.into_iter();
        return prefixes.filter(|prefix| !prefix.ends_with('*')).map(directory).collect();
    }
    if let Some(patterns) = only(condition, "StringLike").and_then(|test| only(test, "s3:prefix")) {
        let patterns = strings(Some(patterns), "s3:prefix")?.into_iter();
        return patterns.map(|pattern| directory(pattern.trim_end_matches('*'))).collect();
    }
    Err(unsupported("the policy has a condition other than StringEquals or StringLike on s3:prefix"))
}

impl Allowed {
    fn add(&mut self, statement: &Map<String, Value>, bucket: &str) -> Result<()> {
        check_elements(statement, &["Sid", "Effect", "Principal", "Action", "Resource", "Condition"])?;
        if statement.get("Effect").is_none_or(|effect| effect != "Allow") {
            return Err(unsupported("a statement has an effect other than Allow"));
        }
        let principal =
            statement.get("Principal").map(|principal| only(principal, "AWS").unwrap_or(principal));
        if !principal.is_some_and(|principal| one_or_many(principal) == ["*"]) {
            return Err(unsupported(
                "a statement has a principal other than *: give a user rights with `eggsctl grant USER DIR ROLE`",
            ));
        }
        let condition = statement.get("Condition").filter(|condition| **condition != json!({}));
        let (has_bucket, prefixes) = resources(statement, bucket)?;
        // As in S3, an action has no effect on a resource of the wrong kind.
        for action in strings(statement.get("Action"), "Action")? {
            match action.to_ascii_lowercase().as_str() {
                "s3:listbucket" if has_bucket => self.listed.extend(listed_prefixes(condition)?),
                _ if condition.is_some() => {
                    return Err(unsupported(format_args!("the action {action} has a condition")));
                }
                "s3:getobject" => self.read.extend(prefixes.iter().cloned()),
                // AWS's example includes old versions, but they stay private (S3-8).
                "s3:listbucket" | "s3:getbucketlocation" | "s3:getobjectversion" => {}
                "s3:listbucketmultipartuploads" => self.lists_uploads = true,
                _ => {
                    let Some(write) = WRITES.into_iter().find(|write| write.eq_ignore_ascii_case(action))
                    else {
                        return Err(unsupported(format_args!("the policy has the action {action}")));
                    };
                    for prefix in &prefixes {
                        self.written.entry(prefix.clone()).or_default().insert(write);
                    }
                }
            }
        }
        Ok(())
    }

    fn into_grants(self, existing: &PublicPrefixes) -> Result<PublicPrefixes> {
        let covers = |prefixes: &BTreeSet<String>, prefix: &str| {
            prefixes.iter().any(|above| prefix.starts_with(above.trim_end_matches('*')))
        };
        let keeps_grant = |(prefix, actions): (&String, &BTreeSet<&str>)| {
            existing.get(prefix) == Some(&PublicAccess::Write)
                && actions.len() == WRITES.len()
                && covers(&self.listed, prefix)
        };
        if !self.written.iter().all(keeps_grant) || (self.lists_uploads && self.written.is_empty()) {
            return Err(public_writes());
        }
        // A grant that allows listing a directory also allows reading its objects.
        if let Some(prefix) = self.listed.iter().find(|prefix| !covers(&self.read, prefix)) {
            return Err(unsupported(format_args!(
                "the policy allows listing the prefix {prefix:?}, but not reading all its objects"
            )));
        }
        // Keep a directory that a wider one already covers, so that `mc` can later revoke either of the two.
        let mut grants = PublicPrefixes::new();
        grants.extend(self.read.into_iter().map(|prefix| (prefix, PublicAccess::Get)));
        grants.extend(self.listed.into_iter().map(|prefix| (prefix, PublicAccess::List)));
        grants.extend(self.written.into_keys().map(|prefix| (prefix, PublicAccess::Write)));
        Ok(grants)
    }
}

/// Returns whether a statement names the bucket itself, and the prefixes of the objects that it names.
fn resources(statement: &Map<String, Value>, bucket: &str) -> Result<(bool, Vec<String>)> {
    let mut has_bucket = false;
    let mut prefixes = Vec::new();
    for resource in strings(statement.get("Resource"), "Resource")? {
        let path = resource.strip_prefix(ARN).unwrap_or_default();
        let (name, objects) = path.split_once('/').map_or((path, None), |(name, rest)| (name, Some(rest)));
        // A star in the bucket's name also matches keys, but a policy never applies to other buckets.
        let has_star = name.strip_suffix('*').is_some_and(|start| bucket.starts_with(start));
        if name != bucket && !has_star {
            refuse!(
                MalformedPolicy,
                "the resource {resource:?} is not {ARN}{bucket} or an object in it; {SUPPORTED}"
            );
        }
        let Some(objects) = objects else {
            has_bucket = true;
            prefixes.extend(has_star.then(String::new));
            continue;
        };
        if !objects.ends_with('*') {
            return Err(unsupported(format_args!("the resource {resource:?} does not end with /*")));
        }
        let prefix = directory(objects.trim_end_matches('*'))?;
        prefixes.push(if objects.ends_with("**") { prefix + "*" } else { prefix });
    }
    Ok((has_bucket, prefixes))
}

/// Returns the prefixes in the attribute [`STARRED`].
pub fn starred(xattrs: &Xattrs) -> BTreeSet<String> {
    record::find(xattrs, STARRED).and_then(|json| serde_json::from_slice(json).ok()).unwrap_or_default()
}

/// Returns the attribute that stores these prefixes.
pub fn starred_xattr(prefixes: &BTreeSet<String>) -> (Bytes, Bytes) {
    (STARRED.into(), json!(prefixes).to_string().into())
}

/// Returns the policy that describes these grants, in the form that `mc anonymous` writes and recognizes.
pub fn format(grants: &PublicPrefixes, bucket: &str) -> String {
    let allow = |actions: &[&str], resources: &[String]| json!({ "Effect": "Allow", "Principal": { "AWS": ["*"] }, "Action": actions, "Resource": resources });
    let whole = [format!("{ARN}{bucket}")];
    let objects = |least: PublicAccess| {
        let prefixes = grants.iter().filter(|(_, access)| **access >= least);
        prefixes.map(|(prefix, _)| format!("{ARN}{bucket}/{prefix}*")).collect::<Vec<_>>()
    };
    let listed =
        grants.iter().filter(|(prefix, access)| **access >= PublicAccess::List || prefix.ends_with('*'));
    let (top, below): (Vec<_>, Vec<_>) =
        listed.map(|(prefix, _)| prefix).partition(|prefix| prefix.is_empty());
    let written = objects(PublicAccess::Write);
    let mut statements = Vec::new();
    if !top.is_empty() || !below.is_empty() {
        let mut actions = vec!["s3:GetBucketLocation"];
        actions.extend((!top.is_empty()).then_some("s3:ListBucket"));
        actions.extend((!written.is_empty()).then_some("s3:ListBucketMultipartUploads"));
        statements.push(allow(&actions, &whole));
    }
    if !below.is_empty() {
        let mut statement = allow(&["s3:ListBucket"], &whole);
        statement["Condition"] = json!({ "StringEquals": { "s3:prefix": below } });
        statements.push(statement);
    }
    // One statement must have all readable prefixes. When `mc` makes the bucket private, it keeps
    // `s3:ListBucket` if it finds `s3:GetObject` in another statement.
    if !grants.is_empty() {
        statements.push(allow(&["s3:GetObject"], &objects(PublicAccess::Get)));
    }
    if !written.is_empty() {
        statements.push(allow(&WRITES, &written));
    }
    json!({ "Version": "2012-10-17", "Statement": statements }).to_string()
}

#[cfg(test)]
mod tests {
    use super::PublicAccess::{Get, List, Write};
    use super::*;

    fn statement(changes: Value) -> Value {
        let mut statement = json!({ "Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::b/*" });
        let Value::Object(changes) = changes else { panic!("not an object") };
        statement.as_object_mut().unwrap().extend(changes);
        statement
    }

    fn grants_of(statements: &Value) -> Result<PublicPrefixes> {
        parse(&json!({ "Statement": statements }).to_string(), "b", &PublicPrefixes::new())
    }

    #[test]
    fn grants_survive_a_round_trip() {
        for grants in [
            &[][..],
            &[("", Get)],
            &[("", List)],
            &[("", Get), ("a/", List)],
            &[("", List), ("a/", List)],
            &[("a/b/", Get), ("c/", List), ("d/", List)],
            &[("", List), ("a/", Get), ("b/*", Get)],
            &[("", List), ("a/", Write)],
        ] {
            let grants = grants.iter().map(|&(prefix, access)| (prefix.to_owned(), access)).collect();
            assert_eq!(parse(&format(&grants, "b"), "b", &grants), Ok(grants));
        }
    }

    #[test]
    fn policy_cannot_add_a_grant_for_writing() {
        let policy = format(&[("a/".to_owned(), Write)].into(), "b");
        assert_eq!(parse(&policy, "b", &[("a/".to_owned(), List)].into()), Err(public_writes()));
    }

    #[test]
    fn star_in_the_bucket_name_matches_the_bucket_and_its_objects() {
        for (resource, access) in [("*", List), ("b*", List), ("*/*", Get)] {
            let changes = json!({ "Action": ["s3:GetObject", "s3:ListBucket"], "Resource": format!("{ARN}{resource}") });
            assert_eq!(grants_of(&statement(changes)), Ok([(String::new(), access)].into()), "{resource}");
        }
    }

    #[test]
    fn grants_are_not_suggested_for_restrictions() {
        let by_address = json!({ "Condition": { "IpAddress": { "aws:SourceIp": "192.0.2.0/24" } } });
        for changes in
            [json!({ "Effect": "Deny" }), by_address, json!({ "Resource": "arn:aws:s3:::b/*.jpg" })]
        {
            let refusal = grants_of(&statement(changes)).unwrap_err();
            assert!(!refusal.message.contains("eggsctl grant"), "{refusal}");
        }
    }

    #[test]
    fn reading_does_not_imply_listing() {
        assert_eq!(grants_of(&statement(json!({}))), Ok([(String::new(), Get)].into()));
        let without_bucket = statement(json!({ "Action": ["s3:GetObject", "s3:ListBucket"] }));
        assert_eq!(grants_of(&without_bucket), Ok([(String::new(), Get)].into()));
    }

    #[test]
    fn policies_that_grants_cannot_express_are_rejected() {
        for changes in [
            json!({ "Effect": "Deny" }),
            json!({ "Principal": { "AWS": "arn:aws:iam::1:root" } }),
            json!({ "Principal": { "AWS": "*", "Service": "a" } }),
            json!({ "Principal": [] }),
            json!({ "NotResource": "arn:aws:s3:::b/secret/*" }),
            json!({ "Action": "s3:*" }),
            json!({ "Action": ["s3:GetObject", "s3:PutObject"] }),
            json!({ "Action": "s3:ListBucket", "Resource": "arn:aws:s3:::b" }),
            json!({ "Condition": { "IpAddress": { "aws:SourceIp": "192.0.2.0/24" } } }),
            json!({ "Resource": "arn:aws:s3:::b/a*" }),
            json!({ "Resource": "arn:aws:s3:::b/a/" }),
            json!({ "Resource": "arn:aws:s3:::b/*.jpg" }),
            json!({ "Resource": "arn:aws:s3:::b/*/a/*" }),
            json!({ "Resource": "arn:aws:s3:::b/${aws:username}/*" }),
            json!({ "Resource": "arn:aws:s3:::bb/*" }),
            json!({ "Resource": "arn:aws:s3:::c*" }),
        ] {
            let refusal = grants_of(&statement(changes.clone())).unwrap_err();
            assert!(refusal.message.ends_with(SUPPORTED), "{changes}: {refusal}");
        }
        assert!(grants_of(&statement(json!({ "Resource": "arn:aws:s3:::b/../*" }))).is_err());
    }
}
