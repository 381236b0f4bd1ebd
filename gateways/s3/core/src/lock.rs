//! Validates object lock requests (ADR 0081). Only the COMPLIANCE mode is supported.
//!
//! `policy` is always the directory's `object-lock` value: `None` if that policy is not set, and otherwise
//! its default retention in nanoseconds, which may be 0. A request is fully validated before it is rejected
//! for using the GOVERNANCE mode.

use eggs_proto::Time;
use eggs_proto::pb::VersionState;
use serde::{Deserialize, Serialize};

use crate::refusal::{Result, refuse};

pub const COMPLIANCE: &str = "COMPLIANCE";
const GOVERNANCE: &str = "GOVERNANCE";
const SECOND_NS: u64 = 1_000_000_000;
const DAY_NS: u64 = 24 * 3600 * SECOND_NS;
const YEAR_DAYS: u64 = 365;
/// One second, added to a retention that was given in days but equals a whole number of years. The retention
/// is then read back as days, so Terraform sees no change.
const IN_DAYS_NS: u64 = 1_000_000_000;
/// Maximum default retention, as in S3.
const DAYS_MAX: u64 = 100 * YEAR_DAYS;
/// The latest allowed date, in the year 2262. Later times cannot be printed.
const UNTIL_MAX: Time = Time(u64::MAX / 2);

/// The lock that an upload asks for.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct RequestedObjectLock {
    /// The retain-until time, or 0 for the directory's default retention.
    pub until: u64,
    pub has_legal_hold: bool,
}

/// A retention mode and date, as given in a request.
#[derive(Debug, Clone, Copy)]
pub struct RequestedRetention<'a> {
    pub mode: Option<&'a str>,
    pub until: Option<Time>,
}

/// A default retention, as S3 shows it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Period {
    Days(i32),
    Years(i32),
}

impl RequestedObjectLock {
    /// Parses the lock headers of an upload. Returns `None` if they request no lock.
    pub fn of(
        retention: RequestedRetention<'_>,
        legal_hold: Option<&str>,
        policy: Option<u64>,
        now: Time,
    ) -> Result<Option<RequestedObjectLock>> {
        if !matches!(legal_hold, None | Some("ON" | "OFF")) {
            refuse!(InvalidArgument, "x-amz-object-lock-legal-hold must be ON or OFF");
        }
        let has_legal_hold = legal_hold == Some("ON");
        let until = match (retention.mode, retention.until) {
            (None, None) if !has_legal_hold => return Ok(None),
            (None, None) => Time::ZERO,
            (Some(COMPLIANCE | GOVERNANCE), Some(until)) => in_future(until, now)?,
            (Some(_), Some(_)) => {
                refuse!(InvalidArgument, "x-amz-object-lock-mode must be COMPLIANCE or GOVERNANCE")
            }
            _ => refuse!(
                InvalidArgument,
                "x-amz-object-lock-mode and x-amz-object-lock-retain-until-date must be given together"
            ),
        };
        check_enabled(policy)?;
        check_supported(retention.mode)?;
        Ok(Some(RequestedObjectLock { until: until.0, has_legal_hold }))
    }

    /// Returns the lock of a version that is published `now`, or `None` if it gets no lock.
    pub fn or_default(
        asked: Option<RequestedObjectLock>,
        policy: Option<u64>,
        now: Time,
    ) -> Option<RequestedObjectLock> {
        let mut lock = asked.unwrap_or_default();
        if let Some(lasts_ns) = policy.filter(|&lasts_ns| lasts_ns != 0 && lock.until == 0) {
            // Round up, because dates are shown in milliseconds and a client must be able to send back what
            // it was shown.
            lock.until =
                now.0.saturating_add(lasts_ns).min(UNTIL_MAX.0 - SECOND_NS).next_multiple_of(SECOND_NS);
        }
        (lock != RequestedObjectLock::default()).then_some(lock)
    }
}

impl RequestedRetention<'_> {
    /// Returns a version's new date for `PutObjectRetention`, or `None` if the request removes a lock that
    /// does not exist.
    pub fn change(self, state: VersionState, policy: Option<u64>, now: Time) -> Result<Option<Time>> {
        let until = match (self.mode, self.until) {
            (None, None) => None,
            (Some(COMPLIANCE | GOVERNANCE), Some(until)) => Some(in_future(until, now)?),
            _ => refuse!(
                MalformedXML,
                "a retention needs the Mode COMPLIANCE or GOVERNANCE, and a RetainUntilDate"
            ),
        };
        let is_weaker = self.mode != Some(COMPLIANCE) || until < Some(Time(state.locked_until));
        if is_weaker && now.0 < state.locked_until {
            refuse!(AccessDenied, "the lock of this version can only be extended");
        }
        check_enabled(policy)?;
        check_supported(self.mode)?;
        Ok(until)
    }
}

impl Period {
    /// Reads the rule of `PutObjectLockConfiguration`.
    pub fn parse(mode: Option<&str>, days: Option<i32>, years: Option<i32>) -> Result<Period> {
        let period = match (mode, days, years) {
            (Some(COMPLIANCE | GOVERNANCE), Some(days), None) => Period::Days(days),
            (Some(COMPLIANCE | GOVERNANCE), None, Some(years)) => Period::Years(years),
            _ => refuse!(
                MalformedXML,
                "a default retention needs the Mode COMPLIANCE or GOVERNANCE, and either Days or Years"
            ),
        };
        if !(1..=DAYS_MAX).contains(&period.days()) {
            refuse!(InvalidRetentionPeriod, "a default retention must be between one day and 100 years");
        }
        Ok(period)
    }

    /// Returns a policy's default retention rounded up to whole days, or `None` if it has none.
    pub fn of(lasts_ns: u64) -> Option<Period> {
        let days = lasts_ns.div_ceil(DAY_NS);
        let number = |count: u64| i32::try_from(count).unwrap_or(i32::MAX);
        match days {
            0 => None,
            2.. if lasts_ns % (YEAR_DAYS * DAY_NS) == IN_DAYS_NS => Some(Period::Days(number(days - 1))),
            _ if days.is_multiple_of(YEAR_DAYS) => Some(Period::Years(number(days / YEAR_DAYS))),
            _ => Some(Period::Days(number(days))),
        }
    }

    pub fn lasts_ns(self) -> u64 {
        let is_like_years = matches!(self, Period::Days(_)) && self.days().is_multiple_of(YEAR_DAYS);
        self.days().saturating_mul(DAY_NS).saturating_add(if is_like_years { IN_DAYS_NS } else { 0 })
    }

    fn days(self) -> u64 {
        match self {
            Period::Days(days) => u64::try_from(days).unwrap_or(0),
            Period::Years(years) => u64::try_from(years).unwrap_or(0) * YEAR_DAYS,
        }
    }
}

/// Reads the status of `PutObjectLegalHold`.
pub fn legal_hold(status: Option<&str>) -> Result<bool> {
    match status {
        Some("ON") => Ok(true),
        Some("OFF") => Ok(false),
        _ => refuse!(MalformedXML, "the Status of a legal hold must be ON or OFF"),
    }
}

pub fn check_enabled(policy: Option<u64>) -> Result<()> {
    if policy.is_none() {
        refuse!(InvalidRequest, "the bucket has no object lock configuration");
    }
    Ok(())
}

pub fn check_supported(mode: Option<&str>) -> Result<()> {
    if mode == Some(GOVERNANCE) {
        refuse!(
            NotImplemented,
            "the mode GOVERNANCE is not supported; use COMPLIANCE, or a legal hold for a lock that can be removed"
        );
    }
    Ok(())
}

fn in_future(until: Time, now: Time) -> Result<Time> {
    if until <= now || until > UNTIL_MAX {
        refuse!(InvalidArgument, "the retain-until date must be in the future, and before the year 2262");
    }
    Ok(until)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Time = Time(100 * SECOND_NS + 1);
    const SOON: Option<Time> = Some(Time(200 * SECOND_NS));
    const LATER: Option<Time> = Some(Time(300 * SECOND_NS));
    const ON: Option<u64> = Some(0);

    fn code<T>(result: Result<T>) -> &'static str {
        result.err().map_or("", |refusal| refusal.code)
    }

    #[test]
    fn upload_lock_headers_are_validated_before_governance_is_rejected() {
        for (mode, until, hold, policy, expected) in [
            (None, None, Some("OFF"), None, ""),
            (None, None, Some("ON"), ON, ""),
            (Some(COMPLIANCE), SOON, None, ON, ""),
            (None, None, Some("ON"), None, "InvalidRequest"),
            (None, None, Some("on"), ON, "InvalidArgument"),
            (Some(COMPLIANCE), None, None, ON, "InvalidArgument"),
            (None, SOON, None, ON, "InvalidArgument"),
            (Some("compliance"), SOON, None, ON, "InvalidArgument"),
            (Some(COMPLIANCE), Some(NOW), None, ON, "InvalidArgument"),
            (Some(COMPLIANCE), Some(Time::MAX), None, ON, "InvalidArgument"),
            (Some(GOVERNANCE), SOON, None, None, "InvalidRequest"),
            (Some(GOVERNANCE), SOON, None, ON, "NotImplemented"),
        ] {
            let asked = RequestedObjectLock::of(RequestedRetention { mode, until }, hold, policy, NOW);
            assert_eq!(code(asked), expected, "{mode:?} {until:?} {hold:?} {policy:?}");
        }
    }

    #[test]
    fn a_default_retention_applies_unless_the_upload_has_a_date() {
        let held = RequestedObjectLock { until: 0, has_legal_hold: true };
        let dated = RequestedObjectLock { until: 5, has_legal_hold: false };
        let second = Some(SECOND_NS);
        assert_eq!(RequestedObjectLock::or_default(None, None, NOW), None);
        assert_eq!(RequestedObjectLock::or_default(None, ON, NOW), None);
        assert_eq!(RequestedObjectLock::or_default(Some(held), ON, NOW), Some(held));
        assert_eq!(
            RequestedObjectLock::or_default(Some(held), second, NOW),
            Some(RequestedObjectLock { until: 102 * SECOND_NS, ..held })
        );
        assert_eq!(RequestedObjectLock::or_default(Some(dated), second, NOW), Some(dated));
        assert!(RequestedObjectLock::or_default(None, Some(u64::MAX), NOW).unwrap().until <= UNTIL_MAX.0);
    }

    #[test]
    fn active_retention_can_only_be_extended() {
        let locked = VersionState { locked_until: 250 * SECOND_NS, ..Default::default() };
        let ended = VersionState { locked_until: 5, ..Default::default() };
        for (mode, until, state, expected) in [
            (Some(COMPLIANCE), LATER, locked, ""),
            (Some(COMPLIANCE), Some(Time(locked.locked_until)), locked, ""),
            (Some(COMPLIANCE), SOON, locked, "AccessDenied"),
            (Some(GOVERNANCE), LATER, locked, "AccessDenied"),
            (None, None, locked, "AccessDenied"),
            (None, None, ended, ""),
            (Some(GOVERNANCE), LATER, ended, "NotImplemented"),
            (Some("abc"), LATER, ended, "MalformedXML"),
        ] {
            assert_eq!(
                code(RequestedRetention { mode, until }.change(state, ON, NOW)),
                expected,
                "{mode:?} {until:?} {state:?}"
            );
        }
    }

    #[test]
    fn a_default_retention_is_shown_as_it_was_set() {
        let parse = |days, years| Period::parse(Some(COMPLIANCE), days, years);
        for period in [
            parse(Some(30), None),
            parse(Some(365), None),
            parse(Some(366), None),
            parse(None, Some(1)),
            parse(None, Some(100)),
        ]
        .map(Result::unwrap)
        {
            assert_eq!(Period::of(period.lasts_ns()), Some(period));
        }
        assert_eq!([0, 1].map(Period::of), [None, Some(Period::Days(1))]);
        assert_eq!(code(parse(Some(1), Some(1))), "MalformedXML");
        for (days, years) in [(Some(0), None), (None, Some(-1)), (None, Some(i32::MAX))] {
            assert_eq!(code(parse(days, years)), "InvalidRetentionPeriod");
        }
    }
}
