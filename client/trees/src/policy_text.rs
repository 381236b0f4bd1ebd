//! Parses and prints policies, each as a single argument such as `span=4K:inline,64K:mirror3,64M:4+2`.
//!
//! Sizes are powers of 1024 (`4K`, `64M`). Each rule applies to spans (or blocks) of up to its size, and
//! rules are in ascending order. History retention is given as several settings, `keep=30d versions=100
//! daily=7`, or in the form of version 0.1.0, `snapshot=30d,100v`.
//!
//! `tests/fuzz` compiles this file without the client, so it imports only `eggs_proto`, `sizes` and the
//! durations.

use std::time::Duration;

use eggs_proto::limits::{BLOCK_BYTES_MAX, CLASS_CLOUD};
use eggs_proto::pb::{
    BlockPolicy, BlockRule, Durability, Kept, Policies, PolicyKind, SnapshotPolicy, SpanPolicy, SpanRule,
    StripePolicy, Tiers, VersioningChange,
};
use eggs_proto::policy::{self, DEFAULT_INLINE_BYTES, DEFAULT_SPAN_BYTES, class_name, layout_name};
use eggs_proto::retention::{self, ALL_TIME, ALL_VERSIONS, Lifetime, Word};
use eggs_proto::tiers::NEVER;

use crate::sizes;
use crate::times::{duration_text, parse_duration};

/// The policy kinds, each with the name that users type.
pub(crate) const KINDS: [(&str, PolicyKind); 4] = [
    ("snapshot", PolicyKind::PolicySnapshot),
    ("span", PolicyKind::PolicySpan),
    ("block", PolicyKind::PolicyBlock),
    ("stripe", PolicyKind::PolicyStripe),
];

/// One policy to be set.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Parsed {
    Stored {
        kind: PolicyKind,
        value: Box<Policies>,
    },
    /// History retention settings. Settings that are not given stay unchanged.
    Kept(Kept),
    Locked(bool),
    Share(bool),
    Durable(Durability),
    /// One setting that controls when spans move to a bucket.
    Tiers(Tiers),
    Versioning(VersioningChange),
    /// A lifetime setting and its value in nanoseconds.
    Lifetime(Lifetime, u64),
}

/// Parses `span=…`, `block=…`, `stripe=…`, `share=…`, `snapshot=…`, or a history retention setting.
pub(crate) fn parse(text: &str) -> Result<Parsed, String> {
    let (name, rest) =
        text.split_once('=').ok_or("KIND=RULES is expected, as in span=64K:mirror3,64M:4+2")?;
    if let Some(word) = word(name) {
        let kept = kept(word, rest)?;
        retention::validate(&kept)?;
        return Ok(Parsed::Kept(kept));
    }
    if let Some(word) = lifetime(name) {
        return lifetime_ns(word, rest).map(|ns| Parsed::Lifetime(word, ns));
    }
    if name == "versioning" {
        return versioning(rest).map(Parsed::Versioning);
    }
    if name == "share" {
        return switch(name, rest).map(Parsed::Share);
    }
    if name == "durable" {
        return durable(rest).map(Parsed::Durable);
    }
    if name == "locked" {
        return switch(name, rest).map(Parsed::Locked);
    }
    if tier_word(name).is_some() {
        return tiers(name, rest).map(Parsed::Tiers);
    }
    let kind = kind(name)?;
    let mut value = Policies::default();
    match kind {
        PolicyKind::PolicySpan => value.span = Some(span(rest)?),
        PolicyKind::PolicyBlock => value.block = Some(block(rest)?),
        PolicyKind::PolicyStripe => value.stripe = Some(StripePolicy { cell_size: size_of(rest)? }),
        _ => return Ok(Parsed::Kept(retention::of_snapshot(snapshot(rest)?))),
    }
    policy::validate(&value)?;
    Ok(Parsed::Stored { kind, value: Box::new(value) })
}

/// Returns whether `text` is `printed` or a common synonym of it. `keep=never` is not accepted, because it
/// could mean either "nothing" or "forever".
fn means(text: &str, printed: &str) -> bool {
    let others: &[&str] = match printed {
        "all" => &["forever", "always", "unlimited"],
        "never" => &["off", "none"],
        _ => &[],
    };
    text.eq_ignore_ascii_case(printed) || others.iter().any(|other| text.eq_ignore_ascii_case(other))
}

fn durable(text: &str) -> Result<Durability, String> {
    let found =
        [Durability::Close, Durability::Fsync].into_iter().find(|&it| policy::durable_name(it) == text);
    found.ok_or_else(|| format!("durable: '{text}': close or fsync is expected"))
}

fn versioning(text: &str) -> Result<VersioningChange, String> {
    match text {
        "on" => Ok(VersioningChange::On),
        "suspended" => Ok(VersioningChange::Suspend),
        _ => Err(format!("versioning: '{text}': on or suspended is expected; `policy unset` turns it off")),
    }
}

/// Looks up, by name, a setting for the lifetime of files and their versions.
pub(crate) fn lifetime(name: &str) -> Option<Lifetime> {
    Lifetime::ALL.into_iter().find(|word| word.name() == name)
}

fn lifetime_ns(word: Lifetime, text: &str) -> Result<u64, String> {
    let (named_ns, named) = word.named_value();
    if means(text, named) {
        return Ok(named_ns);
    }
    let wrong = || format!("{}: '{text}': {named} or a time is expected, as in 30d or 12h", word.name());
    let time = parse_duration(text).map_err(|_| wrong())?;
    if word == Lifetime::Expire && time.is_zero() {
        // Users may mistake 0 for "off".
        return Err("expire: 0 would delete every file immediately; use never, or a time".to_owned());
    }
    let ns = u64::try_from(time.as_nanos()).unwrap_or(ALL_TIME);
    let mut kept = Kept::default();
    word.put(&mut kept, Some(ns));
    retention::validate(&kept).map(|()| ns)
}

/// Formats the value of a lifetime setting.
pub(crate) fn lifetime_text(word: Lifetime, ns: u64) -> String {
    let (named_ns, named) = word.named_value();
    if ns == named_ns { named.to_owned() } else { duration_text(Duration::from_nanos(ns)) }
}

/// Looks up a tiering setting by name. The result has that one setting filled in with an arbitrary value.
pub(crate) fn tier_word(name: &str) -> Option<Tiers> {
    let [cloud_ns, local_ns] = ["cloud", "local"].map(|word| (name == word).then_some(NEVER));
    Tiers { cloud_ns, local_ns, spill: (name == "spill").then_some(false) }.if_set()
}

fn tiers(name: &str, text: &str) -> Result<Tiers, String> {
    let age = |never: &str| match parse_duration(text) {
        Ok(age) => Ok(Some(u64::try_from(age.as_nanos()).unwrap_or(NEVER))),
        Err(_) if means(text, never) => Ok(Some(NEVER)),
        Err(_) => Err(format!("{name}: '{text}': {never} or a time is expected, as in 1h or 30d")),
    };
    Ok(match name {
        "cloud" => Tiers { cloud_ns: age("never")?, ..Tiers::default() },
        "local" => Tiers { local_ns: age("all")?, ..Tiers::default() },
        _ if text == "off" || text.eq_ignore_ascii_case("CLOUD") => {
            Tiers { spill: Some(text != "off"), ..Tiers::default() }
        }
        _ => return Err(format!("spill: '{text}': CLOUD or off is expected")),
    })
}

/// Returns the names of the three tiering settings, with the formatted values of those that are set.
pub(crate) fn tier_texts(Tiers { cloud_ns, local_ns, spill }: Tiers) -> [(&'static str, Option<String>); 3] {
    let age = |age: Option<u64>, never: &str| {
        age.map(|age| if age == NEVER { never.to_owned() } else { duration_text(Duration::from_nanos(age)) })
    };
    let spill = spill.map(|spill| if spill { "CLOUD" } else { "off" }.to_owned());
    [("cloud", age(cloud_ns, "never")), ("local", age(local_ns, "all")), ("spill", spill)]
}

fn switch(name: &str, text: &str) -> Result<bool, String> {
    let found = [true, false].into_iter().find(|&is_on| switch_text(is_on) == text);
    found.ok_or_else(|| format!("{name}: '{text}': on or off is expected"))
}

pub(crate) fn switch_text(is_on: bool) -> &'static str {
    if is_on { "on" } else { "off" }
}

/// Looks up a history retention setting by name.
pub(crate) fn word(name: &str) -> Option<Word> {
    Word::ALL.into_iter().find(|word| word.name() == name)
}

fn kept(word: Word, text: &str) -> Result<Kept, String> {
    let name = word.name();
    let number = || text.parse::<u32>().map_err(|_| format!("{name}: '{text}' is not a valid number"));
    let mut kept = Kept::default();
    match word {
        Word::Keep if means(text, "all") => kept.keep_ns = Some(ALL_TIME),
        Word::Keep => {
            let time = parse_duration(text)
                .map_err(|_| format!("keep: '{text}': all or a time is expected, as in 30d or 12h"))?;
            kept.keep_ns = Some(u64::try_from(time.as_nanos()).unwrap_or(ALL_TIME));
        }
        Word::Versions if means(text, "all") => kept.versions = Some(ALL_VERSIONS),
        Word::Versions => kept.versions = Some(number()?),
        Word::Daily => kept.daily = Some(number()?),
        Word::Weekly => kept.weekly = Some(number()?),
    }
    Ok(kept)
}

/// Formats the value of a retention setting as [`parse`] reads it, without its name. Returns `None` if it is
/// unset.
pub(crate) fn word_text(policies: &Policies, word: Word) -> Option<String> {
    let kept = policies.retention.as_ref()?.kept?;
    word.of(&kept).map(|value| value_text(word, value))
}

/// Formats a value of a retention setting.
pub(crate) fn value_text(word: Word, value: u64) -> String {
    match word {
        Word::Keep | Word::Versions if value == word.unsaid() => "all".to_owned(),
        Word::Keep => duration_text(Duration::from_nanos(value)),
        Word::Versions | Word::Daily | Word::Weekly => value.to_string(),
    }
}

pub(crate) fn kind(name: &str) -> Result<PolicyKind, String> {
    let found = KINDS.iter().find(|(known, _)| *known == name);
    found.map(|(_, kind)| *kind).ok_or_else(|| {
        format!("unknown policy '{name}'; use span, block, stripe, share, durable, cloud, local, spill, keep, versions, daily, weekly, locked, snapshot, versioning, noncurrent, expire or object-lock")
    })
}

/// Parses a span policy. The last rule needs no size. If it is the only rule, the smallest files stay inline,
/// as they do without a policy.
fn span(text: &str) -> Result<SpanPolicy, String> {
    let count = text.split(',').count();
    let rule = |(n, rule): (usize, &str)| {
        let (max_size, layout) = match rule.split_once(':') {
            Some((size, layout)) => (size_of(size)?, layout),
            None if n + 1 == count && layout_of(rule).is_ok_and(|(data, _)| data > 0) => {
                (DEFAULT_SPAN_BYTES, rule)
            }
            None => return Err(format!("span: '{rule}': SIZE:LAYOUT is expected, as in 64M:4+2")),
        };
        let (data, parity) = layout_of(layout)?;
        Ok(SpanRule { max_size, data, parity })
    };
    let mut rules: Vec<SpanRule> = text.split(',').enumerate().map(rule).collect::<Result<_, String>>()?;
    if !text.contains(':') {
        rules.insert(0, SpanRule { max_size: DEFAULT_INLINE_BYTES, data: 0, parity: 0 });
    }
    Ok(SpanPolicy { rules })
}

fn layout_of(text: &str) -> Result<(u32, u32), String> {
    let wrong = || {
        format!(
            "'{text}' is not a valid layout; use inline, mirrorN (N copies) or D+P (data and parity blocks)"
        )
    };
    if text.eq_ignore_ascii_case("inline") {
        return Ok((0, 0));
    }
    if let Some(copies) = text.strip_prefix("mirror") {
        let copies: u32 = copies.parse().map_err(|_| wrong())?;
        return copies.checked_sub(1).map(|parity| (1, parity)).ok_or_else(wrong);
    }
    let (data, parity) = text.split_once('+').ok_or_else(wrong)?;
    match (data.parse(), parity.parse()) {
        (Ok(0), _) => Err(format!(
            "'{text}': at least one data block is needed; to store spans in the metadata, use inline"
        )),
        (Ok(data), Ok(parity)) => Ok((data, parity)),
        _ => Err(wrong()),
    }
}

fn block(text: &str) -> Result<BlockPolicy, String> {
    let count = text.split(',').count();
    let rule = |(n, rule): (usize, &str)| {
        let (max_size, class) = match rule.split_once(':') {
            Some((size, class)) => (size_of(size)?, class),
            // The last rule needs no size, because it applies to all blocks too large for the earlier rules.
            None if n + 1 == count => (BLOCK_BYTES_MAX, rule),
            None => return Err(format!("block: '{rule}': SIZE:CLASS is expected, as in 1M:FLASH")),
        };
        Ok(BlockRule { max_size, storage_class: class_of(class)? })
    };
    Ok(BlockPolicy { rules: text.split(',').enumerate().map(rule).collect::<Result<_, String>>()? })
}

fn class_of(text: &str) -> Result<u32, String> {
    let wrong = || format!("unknown storage class '{text}'; use HDD, FLASH, CLOUD, or CLASS4 to CLASS254");
    match text.to_ascii_uppercase().as_str() {
        "HDD" => Ok(2),
        "FLASH" => Ok(3),
        "CLOUD" => Ok(CLASS_CLOUD.into()),
        text => {
            let number = text.strip_prefix("CLASS").ok_or_else(wrong)?;
            number.parse().ok().filter(|class| (2..=255).contains(class)).ok_or_else(wrong)
        }
    }
}

fn snapshot(text: &str) -> Result<SnapshotPolicy, String> {
    let mut policy = SnapshotPolicy::default();
    if means(text, "all") {
        return Ok(policy);
    }
    for rule in text.split(',') {
        let wrong = || {
            format!("snapshot: '{rule}': all, a time (30d, 12h) or a number of versions (10v) is expected")
        };
        if let Some(versions) = rule.strip_suffix('v') {
            policy.keep_versions = Some(versions.parse().map_err(|_| wrong())?);
        } else {
            let keep = parse_duration(rule).map_err(|_| wrong())?;
            policy.keep_ns = Some(u64::try_from(keep.as_nanos()).map_err(|_| wrong())?);
        }
    }
    Ok(policy)
}

/// Parses a size such as `64K`, `64KiB` or `65536`.
fn size_of(text: &str) -> Result<u32, String> {
    let wrong = |_| format!("'{text}' is not a valid size; use 4096, 64K or 8M (powers of 1024)");
    let bytes = sizes::typed(text).map_err(wrong)?;
    u32::try_from(bytes).map_err(|_| format!("'{text}' is too large"))
}

/// Formats a policy's value as [`parse`] reads it, without its name.
pub(crate) fn text(policies: &Policies, kind: PolicyKind) -> String {
    let text = match kind {
        PolicyKind::PolicySpan => policies.span.as_ref().map(|policy| {
            let rule = |rule: &SpanRule| {
                format!("{}:{}", size_text(rule.max_size), layout_name(rule.data, rule.parity))
            };
            policy.rules.iter().map(rule).collect::<Vec<_>>().join(",")
        }),
        PolicyKind::PolicyBlock => policies.block.as_ref().map(|policy| {
            // The size may be omitted for only one rule, so omit it only if exactly one rule covers the
            // maximum block size.
            let has_one_for_all =
                policy.rules.iter().filter(|rule| rule.max_size >= BLOCK_BYTES_MAX).count() == 1;
            let rule = |rule: &BlockRule| match rule.max_size {
                BLOCK_BYTES_MAX.. if has_one_for_all => class_name(rule.storage_class),
                size => format!("{}:{}", size_text(size), class_name(rule.storage_class)),
            };
            policy.rules.iter().map(rule).collect::<Vec<_>>().join(",")
        }),
        PolicyKind::PolicyStripe => policies.stripe.as_ref().map(|policy| size_text(policy.cell_size)),
        _ => snapshot_of(policies).as_ref().map(snapshot_text),
    };
    text.unwrap_or_else(|| "unset".to_owned())
}

/// Returns the history retention in the form of version 0.1.0.
pub(crate) fn snapshot_of(policies: &Policies) -> Option<SnapshotPolicy> {
    let kept = policies.retention.as_ref().and_then(|retention| retention.kept);
    kept.and_then(|kept| retention::to_snapshot(&kept)).or(policies.snapshot)
}

fn snapshot_text(policy: &SnapshotPolicy) -> String {
    let keep = policy.keep_ns.map(|keep| duration_text(Duration::from_nanos(keep)));
    let versions = policy.keep_versions.map(|versions| format!("{versions}v"));
    let rules: Vec<String> = keep.into_iter().chain(versions).collect();
    if rules.is_empty() { "all".to_owned() } else { rules.join(",") }
}

fn size_text(bytes: u32) -> String {
    [(30, "G"), (20, "M"), (10, "K")]
        .into_iter()
        .find(|(shift, _)| bytes > 0 && bytes.is_multiple_of(1 << shift))
        .map_or_else(|| bytes.to_string(), |(shift, unit)| format!("{}{unit}", bytes >> shift))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn storage_policies_round_trip_through_text() {
        for typed in [
            "span=4K:inline,64K:mirror3,64M:4+2",
            "span=64K:mirror3,8M:4+2,64M:10+4",
            "span=5000:mirror1,100M:16+16",
            "span=1M:3+0",
            "block=FLASH",
            "block=1M:FLASH,HDD",
            "block=5K:CLASS7,CLASS254",
            "block=CLOUD",
            "block=200M:FLASH,1G:HDD",
            "stripe=256K",
        ] {
            let Parsed::Stored { kind, value } = parse(typed).unwrap() else { panic!("{typed}") };
            let name = KINDS.iter().find(|(_, known)| *known == kind).unwrap().0;
            assert_eq!(format!("{name}={}", text(&value, kind)), typed);
        }
        assert!(parse("block=CLASS255").is_ok(), "as earlier releases called CLOUD");
        let defaults = policy::defaults();
        for (name, kind) in KINDS {
            assert!(parse(&format!("{name}={}", text(&defaults, kind))).is_ok(), "{name}");
        }
    }

    #[test]
    fn retention_settings_round_trip_through_text() {
        let set = |typed: &str| {
            let Parsed::Kept(kept) = parse(typed).unwrap() else { panic!("{typed}") };
            let retention = Some(eggs_proto::pb::Retention { kept: Some(kept), ..Default::default() });
            Policies { retention, ..Policies::default() }
        };
        for typed in [
            "keep=30d",
            "keep=400d",
            "keep=90m",
            "keep=1s",
            "keep=all",
            "versions=10",
            "versions=all",
            "daily=7",
            "weekly=0",
        ] {
            let (name, text) = typed.split_once('=').unwrap();
            assert_eq!(word_text(&set(typed), word(name).unwrap()).as_deref(), Some(text));
        }
        for typed in ["snapshot=all", "snapshot=30d", "snapshot=90m,1v", "snapshot=10v", "snapshot=12h,3v"] {
            assert_eq!(format!("snapshot={}", text(&set(typed), PolicyKind::PolicySnapshot)), typed);
        }
        assert_eq!(word_text(&set("keep=all"), Word::Versions), None);
        assert_eq!(word_text(&set("snapshot=30d"), Word::Versions).as_deref(), Some("all"));
    }

    #[test]
    fn lifetimes_round_trip_through_text() {
        for typed in [
            "noncurrent=all",
            "noncurrent=30d",
            "expire=never",
            "expire=90m",
            "object-lock=on",
            "object-lock=7d",
        ] {
            let Parsed::Lifetime(word, ns) = parse(typed).unwrap() else { panic!("{typed}") };
            assert_eq!(format!("{}={}", word.name(), lifetime_text(word, ns)), typed);
        }
    }

    #[test]
    fn synonyms_and_short_forms_are_accepted() {
        for (typed, printed) in [
            ("keep=forever", "keep=all"),
            ("versions=unlimited", "versions=all"),
            ("noncurrent=Forever", "noncurrent=all"),
            ("snapshot=forever", "snapshot=all"),
            ("local=always", "local=all"),
            ("expire=off", "expire=never"),
            ("cloud=none", "cloud=never"),
            ("span=mirror1", "span=4K:inline,64M:mirror1"),
            ("span=10+4", "span=4K:inline,64M:10+4"),
            ("span=64K:mirror3,4+2", "span=64K:mirror3,64M:4+2"),
        ] {
            assert_eq!(parse(typed), Ok(parse(printed).unwrap()), "{typed}");
        }
    }

    #[test]
    fn sizes_accept_common_suffixes() {
        for text in ["64K", "64k", "64KiB", "64KB", "65536", "0.0625M"] {
            assert_eq!(size_of(text), Ok(65536), "{text}");
        }
        for text in ["", "K", "-1", "1.5", "4T", "5G", "0x10", "9999999999"] {
            assert!(size_of(text).is_err(), "{text}");
        }
    }

    #[test]
    fn parse_errors_name_the_problem() {
        for (typed, named) in [
            ("span", "KIND=RULES"),
            ("spam=4K", "unknown policy 'spam'"),
            ("span=64M", "SIZE:LAYOUT"),
            ("span=inline", "SIZE:LAYOUT"),
            ("span=mirror3,4+2", "SIZE:LAYOUT"),
            ("keep=never", "all or a time"),
            ("span=64M:4-2", "'4-2' is not a valid layout"),
            ("span=64M:0+2", "at least one data block"),
            ("span=64M:mirror0", "'mirror0' is not a valid layout"),
            ("span=64M:17+1", "over (16, 16) blocks"),
            ("span=1X:4+2", "'1X' is not a valid size"),
            ("span=200M:4+2", "over the limit"),
            ("span=8M:4+2,4M:4+2", "must rise"),
            ("span=1M:inline", "over the limit"),
            ("block=1M:FLASH", "leave its size away"),
            ("block=FLASH,HDD", "SIZE:CLASS"),
            ("block=TAPE", "unknown storage class 'TAPE'"),
            ("stripe=1K", "cell size 1024"),
            ("snapshot=some", "'some'"),
            ("keep=some", "'some'"),
            ("locked=30d", "on or off"),
            ("versioning=off", "on or suspended"),
            ("expire=all", "never or a time"),
            ("expire=0s", "would delete every file"),
            ("object-lock=101y", "at most"),
            ("versions=-1", "'-1' is not a valid number"),
            ("versions=20000", "at most"),
        ] {
            let error = parse(typed).unwrap_err();
            assert!(error.contains(named), "{typed}: {error}");
        }
    }
}
