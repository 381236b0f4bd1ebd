//! Tests that rules convert to policies and are read back as they were submitted.

use proptest::prelude::*;

use super::*;

fn expire(id: &str, prefix: &str, days: u32) -> BucketLifecycleRule {
    BucketLifecycleRule {
        id: id.to_owned(),
        prefix: prefix.to_owned(),
        expire_days: Some(days),
        ..BucketLifecycleRule::default()
    }
}

fn abort(prefix: &str, days: u32) -> BucketLifecycleRule {
    BucketLifecycleRule {
        prefix: prefix.to_owned(),
        abort_days: Some(days),
        ..BucketLifecycleRule::default()
    }
}

fn expiring(directories: &[(&str, u64)]) -> Policies {
    let words = directories.iter().map(|&(prefix, ns)| ((prefix.to_owned(), Lifetime::Expire), ns));
    Policies { words: words.collect(), uploads_ns: None }
}

fn put(rules: &[BucketLifecycleRule]) -> Configuration {
    Configuration::new(rules.to_vec(), None).unwrap()
}

#[test]
fn directory_gets_the_shortest_expiry_of_all_matching_rules() {
    let disabled = BucketLifecycleRule { is_disabled: true, ..expire("off", "a", 1) };
    let rules = put(&[expire("a", "a/", 60), expire("all", "", 30), expire("b", "a/b/", 2), disabled]);
    assert_eq!(rules.policies(), expiring(&[("", 30 * DAY_NS), ("a/", 30 * DAY_NS), ("a/b/", 2 * DAY_NS)]));
    assert_eq!(rules.expiring_rule("a/f", 30 * DAY_NS), Some("all"));
    assert_eq!(rules.expiring_rule("a/f", 31 * DAY_NS), None);
}

#[test]
fn shown_rules_reflect_policy_changes() {
    let noted = put(&[expire("a", "a/", 60), expire("all", "", 30), expire("gone", "b/", 5)]);
    let actual = expiring(&[("", 90 * DAY_NS), ("a/", 30 * DAY_NS), ("c/", DAY_NS / 2), ("d/", ALL_TIME)]);
    let shown = [expire("a", "a/", 30), expire("all", "", 90), expire("rule-1", "c/", 1)];
    assert_eq!(noted.showing(&actual).rules, shown);
}

#[test]
fn put_keeps_policies_that_rules_cannot_express() {
    let actual = expiring(&[("", DAY_NS), ("a/", ALL_TIME), ("b/", ALL_TIME), ("c/", DAY_NS)]);
    let changes = actual.changes_to(&expiring(&[("", DAY_NS), ("b/", DAY_NS)]));
    let change = |prefix: &str, ns| (prefix.to_owned(), vec![(Lifetime::Expire, ns)]);
    assert_eq!(Vec::from_iter(changes), [change("b/", Some(DAY_NS)), change("c/", None)]);
}

#[test]
fn resubmitting_shown_rules_does_not_shorten_lifetimes() {
    let actual = expiring(&[("", 30 * DAY_NS), ("a/", 90 * DAY_NS)]);
    let after = |all, a| {
        let rules = put(&[expire("all", "", all), expire("a", "a/", a)]);
        rules.policies_after(Configuration::default(), &actual)
    };
    assert_eq!(after(30, 90), actual);
    assert_eq!(after(30, 60), expiring(&[("", 30 * DAY_NS), ("a/", 30 * DAY_NS)]));
    assert_eq!(after(20, 90), expiring(&[("", 20 * DAY_NS), ("a/", 20 * DAY_NS)]));
}

#[test]
fn delete_marker_rule_requires_a_noncurrent_rule() {
    let markers = BucketLifecycleRule {
        prefix: "a/half".to_owned(),
        ends_markers: Some(true),
        ..BucketLifecycleRule::default()
    };
    let versions = |prefix: &str| BucketLifecycleRule {
        prefix: prefix.to_owned(),
        noncurrent_days: Some(1),
        ..BucketLifecycleRule::default()
    };
    let refusal = Configuration::new(vec![markers.clone(), versions("a/half/")], None).unwrap_err();
    assert_eq!(refusal.code, "NotImplemented");
    let rules = put(&[markers, versions("a/")]);
    assert_eq!(rules.clone().showing(&rules.policies()), rules);
    assert!(rules.showing(&Policies::default()).rules.is_empty());
}

#[test]
fn upload_expires_by_the_rule_for_its_key() {
    let rules = put(&[abort("tmp", 1), abort("big/", 3)]);
    assert_eq!(rules.policies(), Policies { uploads_ns: Some(DAY_NS), ..Policies::default() });
    let days = ["tmp1", "big/f", "other"].map(|key| rules.upload_age_ns(key, DAY_NS) / DAY_NS);
    assert_eq!(days, [1, 3, 7]);
    assert_eq!(Configuration::default().upload_age_ns("other", 5), 5);

    let shown = |uploads_ns| {
        let shown = rules.clone().showing(&Policies { uploads_ns, ..Policies::default() });
        shown.rules.iter().map(|rule| rule.abort_days).collect::<Vec<_>>()
    };
    assert_eq!(shown(Some(2 * DAY_NS)), [Some(2), Some(3)]);
    assert!(shown(None).is_empty());
}

#[test]
fn invalid_rules_are_rejected() {
    let many = (0..1000).map(|number| expire("", &format!("{number}/"), 1));
    for (rules, code) in [
        (vec![], "MalformedXML"),
        (vec![expire(&"x".repeat(256), "", 1)], "InvalidArgument"),
        (vec![expire("x", "a/", 1), expire("x", "b/", 1)], "InvalidArgument"),
        (vec![expire("x", "", 0)], "InvalidArgument"),
        (vec![expire("x", "../", 1)], "InvalidArgument"),
        (vec![expire("x", ".eggs-uploads/", 1)], "InvalidArgument"),
        (vec![expire("x", "a/half", 1)], "NotImplemented"),
        (vec![BucketLifecycleRule { ends_markers: Some(true), ..expire("x", "", 1) }], "MalformedXML"),
        (vec![BucketLifecycleRule::default()], "InvalidRequest"),
        (many.collect(), "InvalidArgument"),
    ] {
        assert_eq!(Configuration::new(rules, None).map_err(|refusal| refusal.code), Err(code));
    }
}

fn any_rule() -> impl Strategy<Value = BucketLifecycleRule> {
    let prefix = prop::sample::select(vec!["", "a/", "a/b/", "c/"]);
    let days = || prop::option::of(prop_oneof![1..4u32, Just(u32::MAX)]);
    (prefix, any::<bool>(), days(), days(), days()).prop_map(
        |(prefix, is_disabled, expire_days, noncurrent_days, abort_days)| BucketLifecycleRule {
            prefix: prefix.to_owned(),
            is_disabled,
            expire_days,
            noncurrent_days,
            abort_days,
            ends_markers: Some(false),
            ..BucketLifecycleRule::default()
        },
    )
}

proptest! {
    #[test]
    fn a_get_returns_exactly_what_was_put(rules in prop::collection::vec(any_rule(), 1..8)) {
        let rules = put(&rules);
        let noted = Configuration::noted(&vec![rules.to_xattr()]);
        prop_assert_eq!(noted.showing(&rules.policies()), rules);
    }
}
