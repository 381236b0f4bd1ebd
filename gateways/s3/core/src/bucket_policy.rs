//! Translates between bucket policies and the grants of the user `anonymous`.
//!
//! Policies are neither stored nor evaluated. A policy is accepted only if grants can express it, and the
//! policy that a client reads back is generated from the grants.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value, json};

use crate::Refusal;
use crate::key;
use crate::refusal::{Result, refuse};

/// Maximum size of a policy, as in S3.
const POLICY_BYTES_MAX: usize = 20 << 10;
const ARN: &str = "arn:aws:s3:::";
const SUPPORTED: &str = "only public-read policies are supported: they allow the principal * the actions s3:GetObject on \
    BUCKET/* or BUCKET/DIRECTORY/*, and optionally s3:ListBucket and s3:GetBucketLocation, as `mc anonymous set download` \
    does. For other rights, use `eggsctl grant USER DIR ROLE`, with the user anonymous for public access";

/// The rights of unsigned requests in a directory. Each variant includes the ones before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PublicAccess {
    /// Objects can be read by their keys, but not listed.
    Get,
    List,
    /// Only `eggsctl grant` can give this right.
    Write,
}

/// The public directories of a bucket, by their prefixes. A prefix is empty or ends with a slash.
pub type PublicPrefixes = BTreeMap<String, PublicAccess>;

/// The prefixes that the statements of a policy allow reading and listing.
#[derive(Default)]
struct Allowed {
    read: BTreeSet<String>,
    listed: BTreeSet<String>,
}

fn unsupported(what: impl std::fmt::Display) -> Refusal {
    Refusal { code: "NotImplemented", message: format!("{what}; {SUPPORTED}") }
}

/// Returns the grants that a policy for this bucket stands for.
pub fn parse(policy: &str, bucket: &str) -> Result<PublicPrefixes> {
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
    allowed.into_grants()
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
            "the prefix {prefix:?} is not a directory: end it with a slash"
        )));
    }
    Ok(prefix.to_owned())
}

/// Returns the prefixes that a statement with `s3:ListBucket` and this condition allows listing.
fn listed_prefixes(condition: Option<&Value>) -> Result<Vec<String>> {
    let Some(condition) = condition else { return Ok(vec![String::new()]) };
    if let Some(prefixes) = only(condition, "StringEquals").and_then(|test| only(test, "s3:prefix")) {
        return strings(Some(prefixes), "s3:prefix")?.into_iter().map(directory).collect();
    }
    if let Some(patterns) = only(condition, "StringLike").and_then(|test| only(test, "s3:prefix")) {
        let patterns = strings(Some(patterns), "s3:prefix")?.into_iter();
        return patterns.map(|pattern| directory(pattern.strip_suffix('*').unwrap_or(pattern))).collect();
    }
    Err(unsupported("the policy has a condition on something other than s3:prefix"))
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
            return Err(unsupported("a statement has a principal other than *"));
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
                _ => return Err(unsupported(format_args!("the policy has the action {action}"))),
            }
        }
        Ok(())
    }

    fn into_grants(self) -> Result<PublicPrefixes> {
        let covers = |prefixes: &BTreeSet<String>, prefix: &str| {
            prefixes.iter().any(|above| prefix.starts_with(above))
        };
        // A grant that allows listing a directory also allows reading its objects.
        if let Some(prefix) = self.listed.iter().find(|prefix| !covers(&self.read, prefix)) {
            return Err(unsupported(format_args!(
                "the policy allows listing the prefix {prefix:?}, but not reading all its objects"
            )));
        }
        let unlisted = self.read.iter().filter(|prefix| !covers(&self.listed, prefix));
        let unlisted = unlisted.map(|prefix| (prefix.clone(), PublicAccess::Get));
        let mut grants = unlisted.collect::<PublicPrefixes>();
        // Keep a directory that a wider one already covers, so that `mc` can later revoke either of the two.
        let listed = self.listed.iter().chain(self.read.iter().filter(|prefix| covers(&self.listed, prefix)));
        grants.extend(listed.map(|prefix| (prefix.clone(), PublicAccess::List)));
        Ok(grants)
    }
}

/// Returns whether a statement names the bucket itself, and the prefixes of the objects that it names.
fn resources(statement: &Map<String, Value>, bucket: &str) -> Result<(bool, Vec<String>)> {
    let mut has_bucket = false;
    let mut prefixes = Vec::new();
    for resource in strings(statement.get("Resource"), "Resource")? {
        let rest = resource.strip_prefix(ARN).and_then(|path| path.strip_prefix(bucket));
        let Some(rest) = rest.filter(|rest| rest.is_empty() || rest.starts_with('/')) else {
            refuse!(MalformedPolicy, "the resource {resource:?} is not in this bucket; {SUPPORTED}");
        };
        match rest.strip_prefix('/').map(|pattern| pattern.strip_suffix('*')) {
            None => has_bucket = true,
            Some(Some(prefix)) => prefixes.push(directory(prefix)?),
            Some(None) => {
                return Err(unsupported(format_args!("the resource {resource:?} does not end with /*")));
            }
        }
    }
    Ok((has_bucket, prefixes))
}

/// Returns the policy that describes these grants, in the form that `mc anonymous` writes and recognizes.
pub fn format(grants: &PublicPrefixes, bucket: &str) -> String {
    let allow = |actions: &[&str], resource: String| json!({ "Effect": "Allow", "Principal": { "AWS": ["*"] }, "Action": actions, "Resource": [resource] });
    let whole = format!("{ARN}{bucket}");
    let mut of_bucket = vec!["s3:GetBucketLocation"];
    if grants.get("").is_some_and(|access| *access >= PublicAccess::List) {
        of_bucket.push("s3:ListBucket");
    }
    if grants.values().any(|access| *access == PublicAccess::Write) {
        of_bucket.push("s3:ListBucketMultipartUploads");
    }
    let mut statements = Vec::new();
    if grants.values().any(|access| *access >= PublicAccess::List) {
        statements.push(allow(&of_bucket, whole.clone()));
    }
    let listed =
        grants.iter().filter(|(prefix, access)| !prefix.is_empty() && **access >= PublicAccess::List);
    let listed = listed.map(|(prefix, _)| prefix).collect::<Vec<_>>();
    if !listed.is_empty() {
        let mut statement = allow(&["s3:ListBucket"], whole.clone());
        statement["Condition"] = json!({ "StringEquals": { "s3:prefix": listed } });
        statements.push(statement);
    }
    for (prefix, access) in grants {
        let actions: &[&str] = match access {
            PublicAccess::Get | PublicAccess::List => &["s3:GetObject"],
            PublicAccess::Write => &[
                "s3:AbortMultipartUpload",
                "s3:DeleteObject",
                "s3:GetObject",
                "s3:ListMultipartUploadParts",
                "s3:PutObject",
            ],
        };
        statements.push(allow(actions, format!("{whole}/{prefix}*")));
    }
    json!({ "Version": "2012-10-17", "Statement": statements }).to_string()
}

#[cfg(test)]
mod tests {
    use super::PublicAccess::{Get, List};
    use super::*;

    fn statement(changes: Value) -> Value {
        let mut statement = json!({ "Effect": "Allow", "Principal": "*", "Action": "s3:GetObject", "Resource": "arn:aws:s3:::b/*" });
        let Value::Object(changes) = changes else { panic!("not an object") };
        statement.as_object_mut().unwrap().extend(changes);
        statement
    }

    fn grants_of(statements: &Value) -> Result<PublicPrefixes> {
        parse(&json!({ "Statement": statements }).to_string(), "b")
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
        ] {
            let grants = grants.iter().map(|&(prefix, access)| (prefix.to_owned(), access)).collect();
            assert_eq!(parse(&format(&grants, "b"), "b"), Ok(grants));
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
        ] {
            let refusal = grants_of(&statement(changes.clone())).unwrap_err();
            assert!(refusal.message.ends_with(SUPPORTED), "{changes}: {refusal}");
        }
        assert!(grants_of(&statement(json!({ "Resource": "arn:aws:s3:::b/../*" }))).is_err());
    }
}
