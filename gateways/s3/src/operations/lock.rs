//! Object lock (ADR 0081). A bucket's configuration is the `object-lock` policy of its directory. Shards
//! enforce the locks, so this module only sets and reports them.

use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use eggs_client::FileWriter;
use eggs_client::internal::Internal;
use eggs_client::key_versions::KeyVersion;
use eggs_client::{Directory, InodeId, Lifetime, LifetimeChange, LockChange, Refusal, Time};
use eggs_proto::pb;
use eggs_s3_core::conditions::Conditions;
use eggs_s3_core::key::Key;
use eggs_s3_core::lock::{self, COMPLIANCE, Period, RequestedObjectLock, RequestedRetention};
use s3s::dto::*;
use s3s::{S3Result, s3_error};

use super::{OperationContext, versioning};
use crate::bucket::Bucket;
use crate::bucket::{Place, Written};
use crate::error::InS3 as _;

const MODE: &str = "x-amz-object-lock-mode";
const UNTIL: &str = "x-amz-object-lock-retain-until-date";
const LEGAL_HOLD: &str = "x-amz-object-lock-legal-hold";

/// A version, and the policy `object-lock` of its directory.
struct LockableVersion {
    version: KeyVersion,
    policy: Option<u64>,
}

fn policy_of(directory: &Directory) -> Option<u64> {
    Lifetime::ObjectLock.in_policies(directory.policies())
}

/// Converts a date to a time in whole milliseconds, the precision that S3 shows. This goes through the only
/// `s3s` format that respects a date's offset. A date before 1970 gives 0.
fn time_of(date: &Timestamp) -> Time {
    let mut text = Vec::new();
    let _ = date.format(TimestampFormat::EpochSeconds, &mut text);
    let seconds: f64 = String::from_utf8_lossy(&text).parse().unwrap_or_default();
    Time(((seconds * 1000.0).round() as u64).saturating_mul(1_000_000))
}

/// Returns the retain-until date, or `None` if the version has never had a retention.
fn date_of(state: pb::VersionState) -> Option<Timestamp> {
    (state.locked_until != 0).then(|| (UNIX_EPOCH + Duration::from_nanos(state.locked_until)).into())
}

fn asked_under(call: &OperationContext, policy: Option<u64>) -> S3Result<Option<RequestedObjectLock>> {
    let header = |name| call.header(name).filter(|value| !value.is_empty());
    let date = header(UNTIL).map(|text| Timestamp::parse(TimestampFormat::DateTime, text)).transpose();
    let date = date.map_err(|_| s3_error!(InvalidArgument, "{UNTIL} is not an ISO 8601 date"))?;
    let retention = RequestedRetention { mode: header(MODE), until: date.as_ref().map(time_of) };
    RequestedObjectLock::of(retention, header(LEGAL_HOLD), policy, call.caller.client.date()).s3()
}

fn has_headers(call: &OperationContext) -> bool {
    [MODE, UNTIL, LEGAL_HOLD].iter().any(|name| call.header(name).is_some())
}

/// Returns the lock that the headers request for a new object in or below `directory`.
pub(super) fn asked(call: &OperationContext, directory: &Directory) -> S3Result<Option<RequestedObjectLock>> {
    asked_under(call, policy_of(directory))
}

/// Returns the object lock that the headers request at the start of a multipart upload, like [`asked`].
pub(super) async fn asked_for(
    call: &OperationContext,
    bucket: &Bucket,
    key: &Key,
) -> S3Result<Option<RequestedObjectLock>> {
    if !has_headers(call) {
        return Ok(None);
    }
    asked(call, &bucket.reach(&key.directories, false).await?.directory)
}

pub(super) fn refuse_for_directory(call: &OperationContext) -> S3Result<()> {
    match asked_under(call, Some(0))? {
        Some(_) => Err(s3_error!(
            NotImplemented,
            "a key that ends with a slash is a directory, and cannot be locked"
        )),
        None => Ok(()),
    }
}

/// Publishes a file with the lock that its upload has `asked` for, or with the default retention.
pub(super) async fn publish(
    call: &OperationContext,
    asked: Option<RequestedObjectLock>,
    (bucket, key, conditions): (&Bucket, &Key, &Conditions<'_>),
    place: Place,
    mut written: S3Result<FileWriter>,
) -> S3Result<Written> {
    let mut is_locked = false;
    if let Some((lock, writer)) = or_default(call, asked, &place.directory).zip(written.as_mut().ok()) {
        let new =
            pb::NewVersion { locked_until: lock.until, has_legal_hold: lock.has_legal_hold, stands_for: 0 };
        is_locked = Internal(&call.caller.client).set_new_version(writer, new);
    }
    let written = bucket.publish(key, conditions, place, written).await?;
    if !is_locked {
        apply(call, asked, &written.directory, &written.name, written.file).await?;
    }
    Ok(written)
}

fn or_default(
    call: &OperationContext,
    asked: Option<RequestedObjectLock>,
    directory: &Directory,
) -> Option<RequestedObjectLock> {
    // After a long downtime, the cluster may distrust a correct clock. The request's signature has confirmed
    // this host's clock.
    let now = call.caller.client.date().max(eggs_daemon::clock::wall());
    RequestedObjectLock::or_default(asked, policy_of(directory), now)
}

/// Gives a file that was just published the lock that its upload has `asked` for, or the default retention.
pub(super) async fn apply(
    call: &OperationContext,
    asked: Option<RequestedObjectLock>,
    directory: &Directory,
    name: &[u8],
    file: InodeId,
) -> S3Result<()> {
    let client = &call.caller.client;
    let Some(lock) = or_default(call, asked, directory) else { return Ok(()) };
    let mut change = LockChange::default().until(Time(lock.until));
    if lock.has_legal_hold {
        change = change.legal_hold(true);
    }
    let entry = pb::VersionEntry { name: Bytes::copy_from_slice(name), died_at: 0, target: file.0 };
    match client.lock_version(directory.inode(), entry, change).await {
        // The request is a retry, and the lock was extended after the first response.
        Err(error) if error.is_object_locked() => Ok(()),
        locked => locked.s3(),
    }
}

/// Adds the headers for a version's lock to the response.
pub(super) fn describe(call: &mut OperationContext, state: pb::VersionState) {
    let mut text = Vec::new();
    if date_of(state).is_some_and(|date| date.format(TimestampFormat::DateTime, &mut text).is_ok()) {
        call.set_header(MODE, COMPLIANCE);
        call.set_header(UNTIL, &String::from_utf8_lossy(&text));
    }
    if state.has_legal_hold {
        call.set_header(LEGAL_HOLD, ObjectLockLegalHoldStatus::ON);
    }
}

pub(super) fn check_may_suspend(bucket: &Directory) -> S3Result<()> {
    match policy_of(bucket) {
        Some(_) => Err(s3_error!(InvalidBucketState, "a bucket with object lock cannot suspend versioning")),
        None => Ok(()),
    }
}

/// Sets the object lock policy on a newly created bucket, which also enables versioning. On failure, the
/// bucket is removed again.
pub(super) async fn enable_in_new(call: &mut OperationContext, name: &str, made: InodeId) -> S3Result<()> {
    let enabled = async { set_policy(&call.bucket_of_admin(name).await?, made, Duration::ZERO).await }.await;
    if enabled.is_err() {
        let _ = call.caller.root.rmdir(name).await;
    }
    enabled
}

/// Rejects a request to create a bucket with object lock if the bucket already exists without it.
pub(super) async fn check_existing(bucket: &Bucket) -> S3Result<()> {
    match policy_of(&bucket.top().await?) {
        Some(_) => Ok(()),
        None => Err(s3_error!(BucketAlreadyOwnedByYou, "the bucket exists, and has no object lock")),
    }
}

async fn set_policy(bucket: &Bucket, top: InodeId, retention: Duration) -> S3Result<()> {
    let change = LifetimeChange::new().set(Lifetime::ObjectLock, retention).at_once(true);
    versioning::as_admin(bucket, bucket.caller.client.set_lifetimes_inode(top, &change).await)
}

pub async fn put_configuration(
    call: &mut OperationContext,
    input: PutObjectLockConfigurationInput,
) -> S3Result<PutObjectLockConfigurationOutput> {
    let ObjectLockConfiguration { object_lock_enabled, rule } =
        input.object_lock_configuration.unwrap_or_default();
    if object_lock_enabled.as_ref().map(ObjectLockEnabled::as_str) != Some(ObjectLockEnabled::ENABLED) {
        return Err(s3_error!(MalformedXML, "ObjectLockEnabled must be Enabled"));
    }
    let rule = rule.map(|rule| rule.default_retention.unwrap_or_default());
    let mode = rule.as_ref().and_then(|rule| rule.mode.as_ref()).map(ObjectLockRetentionMode::as_str);
    let period = rule.as_ref().map(|rule| Period::parse(mode, rule.days, rule.years)).transpose().s3()?;
    let bucket = call.bucket_of_admin(&input.bucket).await?;
    let top = bucket.top().await?;
    if !bucket.versioned(&top).is_some_and(|versioned| versioned.versioning.is_on()) {
        return Err(s3_error!(InvalidBucketState, "object lock needs a bucket whose versioning is enabled"));
    }
    lock::check_supported(mode).s3()?;
    set_policy(&bucket, top.inode(), Duration::from_nanos(period.map_or(0, Period::lasts_ns))).await?;
    Ok(PutObjectLockConfigurationOutput::default())
}

pub async fn get_configuration(
    call: &mut OperationContext,
    input: GetObjectLockConfigurationInput,
) -> S3Result<GetObjectLockConfigurationOutput> {
    let Some(lasts_ns) = policy_of(&call.bucket(&input.bucket).await?.top().await?) else {
        return Err(s3_error!(
            ObjectLockConfigurationNotFoundError,
            "the bucket has no object lock configuration"
        ));
    };
    let mode = Some(ObjectLockRetentionMode::from_static(COMPLIANCE));
    let retention = Period::of(lasts_ns).map(|period| match period {
        Period::Days(days) => DefaultRetention { mode, days: Some(days), years: None },
        Period::Years(years) => DefaultRetention { mode, days: None, years: Some(years) },
    });
    let configuration = ObjectLockConfiguration {
        object_lock_enabled: Some(ObjectLockEnabled::from_static(ObjectLockEnabled::ENABLED)),
        rule: retention.map(|retention| ObjectLockRule { default_retention: Some(retention) }),
    };
    Ok(GetObjectLockConfigurationOutput { object_lock_configuration: Some(configuration) })
}

impl LockableVersion {
    /// Finds a version that can have an object lock. A lock outlasts the `object-lock` policy, so a locked
    /// version is found even if the policy was removed.
    async fn find(
        call: &mut OperationContext,
        bucket: &str,
        key: &str,
        id: Option<&str>,
    ) -> S3Result<LockableVersion> {
        let bucket = call.bucket(bucket).await?;
        let found = call.object(&bucket, key, id, false).await?;
        let policy = policy_of(&found.directory);
        let Some(version) = found.version else {
            return Err(s3_error!(
                InvalidRequest,
                "object lock does not apply to directories or to files in a snapshot"
            ));
        };
        if !version.state().is_locked(Internal(&call.caller.client).lock_date()) {
            lock::check_enabled(policy).s3()?;
        }
        Ok(LockableVersion { version, policy })
    }

    async fn change(&self, call: &OperationContext, change: LockChange) -> S3Result<()> {
        match call.caller.client.lock_version(self.version.directory, self.version.to_wire(), change).await {
            Err(error) if error.refusal() == Some(Refusal::NotFound) => {
                Err(s3_error!(NoSuchVersion, "the version was deleted meanwhile"))
            }
            changed => changed.s3(),
        }
    }
}

pub async fn put_retention(
    call: &mut OperationContext,
    input: PutObjectRetentionInput,
) -> S3Result<PutObjectRetentionOutput> {
    let found = LockableVersion::find(call, &input.bucket, &input.key, input.version_id.as_deref()).await?;
    let ObjectLockRetention { mode, retain_until_date } = input.retention.unwrap_or_default();
    let retention = RequestedRetention {
        mode: mode.as_ref().map(ObjectLockRetentionMode::as_str),
        until: retain_until_date.as_ref().map(time_of),
    };
    if let Some(until) =
        retention.change(found.version.state(), found.policy, call.caller.client.date()).s3()?
    {
        found.change(call, LockChange::default().until(until)).await?;
    }
    Ok(PutObjectRetentionOutput::default())
}

pub async fn get_retention(
    call: &mut OperationContext,
    input: GetObjectRetentionInput,
) -> S3Result<GetObjectRetentionOutput> {
    let found = LockableVersion::find(call, &input.bucket, &input.key, input.version_id.as_deref()).await?;
    let Some(date) = date_of(found.version.state()) else {
        return Err(s3_error!(NoSuchObjectLockConfiguration, "the version has no retention"));
    };
    let mode = Some(ObjectLockRetentionMode::from_static(COMPLIANCE));
    Ok(GetObjectRetentionOutput {
        retention: Some(ObjectLockRetention { mode, retain_until_date: Some(date) }),
    })
}

pub async fn put_legal_hold(
    call: &mut OperationContext,
    input: PutObjectLegalHoldInput,
) -> S3Result<PutObjectLegalHoldOutput> {
    let status = input.legal_hold.and_then(|hold| hold.status);
    let is_on = lock::legal_hold(status.as_ref().map(ObjectLockLegalHoldStatus::as_str)).s3()?;
    let found = LockableVersion::find(call, &input.bucket, &input.key, input.version_id.as_deref()).await?;
    found.change(call, LockChange::default().legal_hold(is_on)).await?;
    Ok(PutObjectLegalHoldOutput::default())
}

pub async fn get_legal_hold(
    call: &mut OperationContext,
    input: GetObjectLegalHoldInput,
) -> S3Result<GetObjectLegalHoldOutput> {
    let found = LockableVersion::find(call, &input.bucket, &input.key, input.version_id.as_deref()).await?;
    let status = if found.version.state().has_legal_hold {
        ObjectLockLegalHoldStatus::ON
    } else {
        ObjectLockLegalHoldStatus::OFF
    };
    let status = Some(ObjectLockLegalHoldStatus::from_static(status));
    Ok(GetObjectLegalHoldOutput { legal_hold: Some(ObjectLockLegalHold { status }) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn date_conversion_keeps_offset_and_milliseconds() {
        let time = |text| time_of(&Timestamp::parse(TimestampFormat::DateTime, text).unwrap());
        assert_eq!(time("2030-01-01T02:00:00.123+02:00"), Time(1_893_456_000_123_000_000));
        assert_eq!(time("1960-01-01T00:00:00Z"), Time::ZERO);
        assert_eq!(time("9999-01-01T00:00:00Z"), Time::MAX);
    }
}
