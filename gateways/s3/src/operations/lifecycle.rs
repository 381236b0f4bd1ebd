//! Converts a bucket's lifecycle to and from the types of `s3s`, and builds the header that says when an
//! object expires.

use std::time::{Duration, UNIX_EPOCH};

use eggs_client::{Directory, Lifetime, LifetimeChange, Time};
use eggs_proto::properties::touched_at;
use eggs_proto::retention::ALL_TIME;
use eggs_s3_core::lifecycle::{BucketLifecycleRule, Configuration, PrefixSpelling};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use s3s::dto::*;
use s3s::{S3Result, s3_error};

use super::OperationContext;
use super::versioning::as_admin;
use crate::bucket::{Bucket, Found, Written};
use crate::error::InS3 as _;

const EXPIRATION: &str = "x-amz-expiration";
/// The values of `x-amz-transition-default-minimum-object-size`. The first is the default.
const MINIMUM_SIZES: [&str; 2] = ["all_storage_classes_128K", "varies_by_storage_class"];
/// The characters of a rule id that are escaped in a header.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_').remove(b'.').remove(b'~');

pub async fn put(
    call: &mut OperationContext,
    input: PutBucketLifecycleConfigurationInput,
) -> S3Result<PutBucketLifecycleConfigurationOutput> {
    let given = input.lifecycle_configuration.unwrap_or_default().rules;
    given.iter().try_for_each(check_form)?;
    given.iter().try_for_each(check_supported)?;
    let minimum_size = input.transition_default_minimum_object_size.map(|size| size.as_str().to_owned());
    if minimum_size.as_deref().is_some_and(|size| !MINIMUM_SIZES.contains(&size)) {
        return Err(s3_error!(InvalidArgument, "x-amz-transition-default-minimum-object-size is not valid"));
    }
    let rules = Configuration::new(given.into_iter().map(from_xml).collect(), minimum_size).s3()?;
    replace(call, &input.bucket, &rules).await?;
    Ok(PutBucketLifecycleConfigurationOutput {
        transition_default_minimum_object_size: Some(minimum_size_of(&rules)),
    })
}

pub async fn get(
    call: &mut OperationContext,
    input: GetBucketLifecycleConfigurationInput,
) -> S3Result<GetBucketLifecycleConfigurationOutput> {
    let bucket = call.bucket(&input.bucket).await?;
    let _turn = call.turn_to_list().await?;
    let shown = if bucket.is_past() {
        Configuration::default()
    } else {
        bucket.lifecycle().await.map(|(noted, policies)| noted.showing(&policies))?
    };
    if shown.rules.is_empty() {
        return Err(s3_error!(NoSuchLifecycleConfiguration, "the bucket has no lifecycle rules"));
    }
    Ok(GetBucketLifecycleConfigurationOutput {
        transition_default_minimum_object_size: Some(minimum_size_of(&shown)),
        rules: Some(shown.rules.into_iter().map(to_xml).collect()),
    })
}

pub async fn delete(
    call: &mut OperationContext,
    input: DeleteBucketLifecycleInput,
) -> S3Result<DeleteBucketLifecycleOutput> {
    replace(call, &input.bucket, &Configuration::default()).await.map(|()| DeleteBucketLifecycleOutput {})
}

async fn replace(call: &mut OperationContext, bucket: &str, rules: &Configuration) -> S3Result<()> {
    let bucket = call.bucket_of_admin(bucket).await?;
    let _turn = call.turn_to_list().await?;
    let top = bucket.reach(&[], false).await?.inode;
    // This empty change is a permission check. The shard refuses it if the caller may not set the policies,
    // before a directory is created or the lifecycle rules are stored.
    as_admin(&bucket, bucket.caller.client.set_lifetimes_inode(top, &LifetimeChange::new()).await)?;
    Box::pin(bucket.set_lifecycle(rules)).await
}

fn minimum_size_of(rules: &Configuration) -> TransitionDefaultMinimumObjectSize {
    rules.minimum_size.clone().unwrap_or_else(|| MINIMUM_SIZES[0].to_owned()).into()
}

fn dates(rule: &LifecycleRule) -> impl Iterator<Item = &Timestamp> {
    let of_transitions = rule.transitions.iter().flatten().filter_map(|transition| transition.date.as_ref());
    of_transitions.chain(rule.expiration.as_ref().and_then(|expiration| expiration.date.as_ref()))
}

fn is_midnight(date: &Timestamp) -> bool {
    let mut text = Vec::new();
    date.format(TimestampFormat::HttpDate, &mut text).is_ok() && text.ends_with(b"00:00:00 GMT")
}

/// Rejects the malformed lifecycle rules that S3 also rejects. The core crate does the remaining checks.
fn check_form(rule: &LifecycleRule) -> S3Result<()> {
    if ![ExpirationStatus::ENABLED, ExpirationStatus::DISABLED].contains(&rule.status.as_str()) {
        return Err(s3_error!(MalformedXML, "the Status of a rule must be Enabled or Disabled"));
    }
    let filter = rule.filter.as_ref();
    let in_filter = filter.and_then(|filter| filter.prefix.as_ref());
    let in_and = filter.and_then(|filter| filter.and.as_ref()?.prefix.as_ref());
    let prefixes = [rule.prefix.as_ref(), in_filter, in_and].into_iter().flatten();
    if prefixes.filter(|prefix| !prefix.is_empty()).count() > 1 {
        return Err(s3_error!(MalformedXML, "a rule may have only one Prefix"));
    }
    if !dates(rule).all(is_midnight) {
        return Err(s3_error!(InvalidArgument, "a Date must be at midnight UTC"));
    }
    Ok(())
}

/// Rejects rules that no policy can express. Ignoring part of a filter would delete more than intended.
fn check_supported(rule: &LifecycleRule) -> S3Result<()> {
    let filter = rule.filter.clone().unwrap_or_default();
    let and = filter.and.unwrap_or_default();
    let sizes = [
        filter.object_size_greater_than,
        filter.object_size_less_than,
        and.object_size_greater_than,
        and.object_size_less_than,
    ];
    let has_transitions = rule.transitions.iter().flatten().next().is_some()
        || rule.noncurrent_version_transitions.iter().flatten().next().is_some();
    let noncurrent = rule.noncurrent_version_expiration.as_ref();
    let instead = if has_transitions {
        "transitions are not supported; use the `cloud` and `local` policies to move old files to a bucket"
    } else if filter.tag.is_some() || and.tags.is_some_and(|tags| !tags.is_empty()) {
        "a filter by tags is not supported; give these objects a prefix of their own"
    } else if sizes.iter().any(Option::is_some) {
        "a filter by size is not supported; give these objects a prefix of their own"
    } else if dates(rule).next().is_some() {
        "expiry on a Date is not supported; use Days"
    } else if noncurrent.is_some_and(|noncurrent| noncurrent.newer_noncurrent_versions.is_some()) {
        "NewerNoncurrentVersions is not supported; use NoncurrentDays alone"
    } else {
        return Ok(());
    };
    Err(s3_error!(NotImplemented, "{instead}"))
}

fn from_xml(rule: LifecycleRule) -> BucketLifecycleRule {
    let has_filter = rule.filter.is_some();
    let filter = rule.filter.unwrap_or_default();
    let given = [
        (PrefixSpelling::Filter, filter.prefix),
        (PrefixSpelling::And, filter.and.and_then(|and| and.prefix)),
        (PrefixSpelling::Prefix, rule.prefix),
    ];
    let given = given.into_iter().filter_map(|(spelling, prefix)| Some((spelling, prefix?)));
    let without = if has_filter { PrefixSpelling::EmptyFilter } else { PrefixSpelling::Nothing };
    // Some clients send an empty prefix in addition to the one that they mean.
    let (spelling, prefix) =
        given.min_by_key(|(_, prefix)| prefix.is_empty()).unwrap_or((without, String::new()));
    // Map invalid counts to 0, which the core rejects.
    let count = |days: Option<i32>| days.and_then(|days| u32::try_from(days).ok()).unwrap_or(0);
    let expiration = rule.expiration.unwrap_or_default();
    BucketLifecycleRule {
        id: rule.id.unwrap_or_default(),
        prefix,
        spelling,
        is_disabled: rule.status.as_str() == ExpirationStatus::DISABLED,
        expire_days: expiration.days.map(|days| count(Some(days))),
        noncurrent_days: rule.noncurrent_version_expiration.map(|action| count(action.noncurrent_days)),
        abort_days: rule.abort_incomplete_multipart_upload.map(|action| count(action.days_after_initiation)),
        ends_markers: expiration.expired_object_delete_marker,
    }
}

fn to_xml(rule: BucketLifecycleRule) -> LifecycleRule {
    let count = |days: u32| i32::try_from(days).unwrap_or(i32::MAX);
    let prefix = Some(rule.prefix);
    let (prefix, filter) = match rule.spelling {
        PrefixSpelling::Filter => (None, Some(LifecycleRuleFilter { prefix, ..Default::default() })),
        PrefixSpelling::EmptyFilter => (None, Some(LifecycleRuleFilter::default())),
        PrefixSpelling::And => {
            let and = Some(LifecycleRuleAndOperator { prefix, ..Default::default() });
            (None, Some(LifecycleRuleFilter { and, ..Default::default() }))
        }
        PrefixSpelling::Prefix => (prefix, None),
        PrefixSpelling::Nothing => (None, None),
    };
    let expiration = LifecycleExpiration {
        date: None,
        days: rule.expire_days.map(count),
        expired_object_delete_marker: rule.ends_markers,
    };
    let status = if rule.is_disabled { ExpirationStatus::DISABLED } else { ExpirationStatus::ENABLED };
    LifecycleRule {
        id: Some(rule.id),
        status: ExpirationStatus::from_static(status),
        prefix,
        filter,
        expiration: Some(expiration).filter(|expiration| *expiration != LifecycleExpiration::default()),
        noncurrent_version_expiration: rule.noncurrent_days.map(|days| NoncurrentVersionExpiration {
            noncurrent_days: Some(count(days)),
            newer_noncurrent_versions: None,
        }),
        abort_incomplete_multipart_upload: rule
            .abort_days
            .map(|days| AbortIncompleteMultipartUpload { days_after_initiation: Some(count(days)) }),
        transitions: None,
        noncurrent_version_transitions: None,
    }
}

/// Sets the header that says when an object expires. Directories and old versions do not get it.
pub(super) async fn describe(call: &mut OperationContext, bucket: &Bucket, key: &str, found: &Found) {
    let file = &found.object.metadata;
    let is_living = found.version.as_ref().is_none_or(|version| version.is_latest);
    let modified_at = file.created_at.max(touched_at(file.mtime, file.changed_at));
    if file.is_file()
        && is_living
        && let Some(expiration) = expiration(bucket, key, &found.directory, modified_at).await
    {
        call.set_header(EXPIRATION, &expiration);
    }
}

/// Returns the expiration header for an object that was just written.
pub(super) async fn of_written(bucket: &Bucket, key: &str, written: &Written) -> Option<String> {
    expiration(bucket, key, &written.directory, bucket.caller.client.now()).await
}

/// Returns the expiration header. Looking up the rule's id takes a request, but only where files expire.
async fn expiration(bucket: &Bucket, key: &str, directory: &Directory, modified_at: Time) -> Option<String> {
    let expire_ns = Lifetime::Expire.in_policies(directory.policies());
    let expire_ns = expire_ns.filter(|&ns| ns != ALL_TIME && !bucket.is_past())?;
    let top = Box::pin(bucket.reach(&[], false)).await.ok().and_then(|top| top.metadata);
    let noted = Configuration::noted(&top.map(|top| top.xattrs).unwrap_or_default());
    let id = utf8_percent_encode(noted.expiring_rule(key, expire_ns).unwrap_or("expire"), ESCAPED);
    let seconds = eggs_proto::retention::expires_at(modified_at, expire_ns).0.div_ceil(1_000_000_000);
    let date = httpdate::fmt_http_date(UNIX_EPOCH + Duration::from_secs(seconds));
    Some(format!("expiry-date=\"{date}\", rule-id=\"{id}\""))
}
